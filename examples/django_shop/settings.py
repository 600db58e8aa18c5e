"""The settings of the Django shop. Ostraka needs none, because its client reads OSTRAKA_ENDPOINTS."""

ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
ROOT_URLCONF = "shop"
MIDDLEWARE = ["shop.UnavailableMiddleware"]
SECRET_KEY = "replace this in production"
