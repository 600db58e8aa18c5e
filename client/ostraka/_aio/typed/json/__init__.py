"""The default codec, which converts between objects and JSON with pydantic. Import it only when it is needed."""
