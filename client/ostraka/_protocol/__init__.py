"""The rules, keys and formats on which the SDK and the nodes must agree."""
