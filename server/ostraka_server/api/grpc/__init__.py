"""The gRPC server, and the standard services that every gRPC front end shares."""
