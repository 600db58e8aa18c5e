"""A shop with Django. Run the web server with `gunicorn wsgi --workers 4`, and a worker with `python worker.py`."""

from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from django.views.decorators.http import require_http_methods, require_POST
from pydantic import BaseModel, ValidationError

import ostraka
from ostraka.txn import Increment


class Order(BaseModel):
    item: str
    quantity: int


client = ostraka.Client.from_env()
orders = client.typed(Order, prefix="orders/")
shipments = client.typed(Order).queue("shipments")
config = client.typed(int, prefix="config/").cache(start_in_background=True, fallback_file="config.cache")


class UnavailableMiddleware(MiddlewareMixin):
    def process_exception(self, request: HttpRequest, error: Exception) -> JsonResponse | None:
        if isinstance(error, ostraka.Retryable | ostraka.OutcomeUnknown):
            return JsonResponse({"detail": "try again"}, status=503)
        return None


@client.transactional
def place(tx: ostraka.Transaction, name: str, order: Order) -> None:
    if orders.within(tx).get(name) is None:
        orders.within(tx).put(name, order)
        shipments.enqueue(tx, order)


@require_http_methods(["PUT"])
def put_order(request: HttpRequest, name: str) -> JsonResponse:
    try:
        order = Order.model_validate_json(request.body)
    except ValidationError:
        return JsonResponse({"detail": "the order is invalid"}, status=422)
    if order.quantity > config.get("quantity-max", 10):
        return JsonResponse({"detail": "the quantity is too large"}, status=422)
    place(name, order)
    return JsonResponse({"placed": name})


@require_POST
def write_report(request: HttpRequest) -> JsonResponse:
    try:
        with client.lock("report", blocking_timeout=0):
            total = sum(item.value.quantity for item in orders.range())
            client.put("report", str(total), ttl=86400)
    except ostraka.LockError:
        return JsonResponse({"detail": "another process is writing the report"}, status=409)
    return JsonResponse({"total": total})


def ship(job: ostraka.TypedJob[Order]) -> None:
    job.ack(Increment(f"shipped/{job.value.item}", job.value.quantity))


urlpatterns = [path("orders/<name>", put_order), path("report", write_report)]
