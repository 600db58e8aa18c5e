"""Small modules that the SDK, the command line and the server share. They import no other part of the SDK's logic."""
