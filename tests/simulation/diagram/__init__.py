"""Space-time diagrams of failing runs. `recording` collects the events, and `page` draws them."""
