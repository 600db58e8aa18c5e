"""The RPC engine, which serves gRPC on the node's own event loop. See DESIGN.md."""
