"""Settings, certificates, metrics, flow control and the values that all layers share."""
