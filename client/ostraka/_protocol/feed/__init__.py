"""The loop that turns `changes` requests into a watch. The SDK and the server's Watch RPC share it."""
