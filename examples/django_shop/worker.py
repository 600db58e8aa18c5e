"""A worker, which ships the orders until it gets SIGTERM."""

import os

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
django.setup()

import shop  # noqa: E402  # A module that uses models can be imported only after the setup.

shop.shipments.run(shop.ship, concurrency=4)
