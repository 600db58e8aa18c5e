"""A shop with FastAPI. Run the web server with `uvicorn shop:app --workers 4`, and a worker with `python shop.py`."""

import asyncio
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

import ostraka
from ostraka.txn import Increment


class Order(BaseModel):
    item: str
    quantity: int


client = ostraka.aio.Client.from_env()  # It connects at the first call in each process.
orders = client.typed(Order, prefix="orders/")
shipments = client.typed(Order).queue("shipments")
config = client.typed(int, prefix="config/").cache(start_in_background=True, fallback_file="config.cache")


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with client, config:  # The server also starts during an outage.
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(ostraka.Retryable)
@app.exception_handler(ostraka.OutcomeUnknown)
async def unavailable(request: Request, error: Exception):
    return JSONResponse({"detail": "try again"}, status_code=503)


@app.exception_handler(ostraka.Aborted)
async def contended(request: Request, error: Exception):
    return JSONResponse({"detail": "a concurrent request has interfered"}, status_code=409)


@client.transactional
async def place(tx: ostraka.aio.Transaction, name: str, order: Order) -> None:
    if await orders.within(tx).get(name) is None:
        orders.within(tx).put(name, order)
        shipments.enqueue(tx, order)


@app.put("/orders/{name}")
async def put_order(name: str, order: Order):
    if order.quantity > config.get("quantity-max", 10):
        raise HTTPException(422, "the quantity is too large")
    await place(name, order)
    return {"placed": name}


@app.post("/report")
async def write_report():
    try:
        async with client.lock("report", blocking_timeout=0):
            total = sum([item.value.quantity async for item in orders.range()])
            await client.put("report", str(total), ttl=86400)
    except ostraka.LockError:
        raise HTTPException(409, "another process is writing the report") from None
    return {"total": total}


async def ship(job: ostraka.aio.TypedJob[Order]) -> None:
    await job.ack(Increment(f"shipped/{job.value.item}", job.value.quantity))


async def work() -> None:
    async with client:
        await shipments.run(ship, concurrency=4)


if __name__ == "__main__":
    asyncio.run(work())
