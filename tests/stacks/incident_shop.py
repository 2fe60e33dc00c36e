"""Two Flask applications with the OpenTelemetry SDK, for gunicorn: `front` calls `orders`, which queries PostgreSQL.

A file in /run/faults switches a fault of this host's program on.
"""

import threading
import time
from pathlib import Path

import psycopg2
import requests
from flask import Flask, Response, request
from opentelemetry import trace
from opentelemetry.instrumentation.flask import FlaskInstrumentor
from opentelemetry.instrumentation.requests import RequestsInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

ORDERS_TIMEOUT_SECONDS = 2

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(formatter=lambda span: f"span {span.to_json(indent=None)}\n")))
trace.set_tracer_provider(provider)

front = Flask("front")
orders = Flask("orders")
FlaskInstrumentor().instrument_app(front)
FlaskInstrumentor().instrument_app(orders)
RequestsInstrumentor().instrument()
local = threading.local()


def has_fault(name):
    return Path("/run/faults", name).exists()


@front.get("/orders/<int:number>")
@front.get("/cached/<int:number>")
def forward(number):
    try:
        response = requests.get(f"http://orders.mesh{request.path}", timeout=ORDERS_TIMEOUT_SECONDS)
        response.raise_for_status()
    except requests.RequestException as error:
        return f"order {number}: {error}", 502
    return response.content


@front.get("/poll")
def poll():
    time.sleep(3)
    return "no news"


@front.get("/events")
def events():
    def ticks():
        while True:
            yield "data: tick\n\n"
            time.sleep(2)

    return Response(ticks(), mimetype="text/event-stream")


@orders.get("/cached/<int:number>")
def cached(number):
    """Some requests are late enough to be hedged."""
    time.sleep(0.08 if number % 40 == 0 else 0)
    return "cached"


@orders.get("/orders/<int:number>")
def order(number):
    if has_fault("errors"):
        return "broken", 500
    if has_fault("slow"):
        time.sleep(0.7)
    if has_fault("cut") or has_fault("stall"):
        return Response(half_of_a_body(), headers={"content-length": "8"})

    if not hasattr(local, "connection") or local.connection.closed:
        local.connection = psycopg2.connect(host="db.mesh", user="postgres", connect_timeout=3)
    with local.connection, local.connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(CASE WHEN mod(%s, one_of) = 0 THEN seconds ELSE 0 END) FROM delay", [number])
    return f"order {number}"


def half_of_a_body():
    yield "half"
    time.sleep(ORDERS_TIMEOUT_SECONDS + 1 if has_fault("stall") else 0.02)
    raise OSError("the disk has failed")
