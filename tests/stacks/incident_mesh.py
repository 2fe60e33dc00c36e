"""ingress and front on a, orders on b and c, PostgreSQL on d; and clients that keep their own count."""

import contextlib
import http.client
import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path

from testnet import CommandFailed, Repeating, until

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"))
REQUESTS_PER_SECOND = 12
MAX_RESPONSE_TRANSIT = timedelta(seconds=0.5)


class Shop:
    def __init__(self, mesh, python):
        self.mesh = mesh
        self.python = python
        self.numbers = itertools.count()
        self.sent = 0
        self.unsuccessful = 0

        web = 'address = "127.0.0.1:8080"\nport = 80\n'
        self.add("a", "front", web + '[[ingress]]\naddress = "10.99.0.1:8000"\nservice = "front"')
        self.add("b", "orders", web + 'labels = { version = "v1" }\nroute = { hedge = true }')
        self.add("c", "orders", web + 'labels = { version = "v2" }\nroute = { hedge = true }')
        self.add("d", "db", 'address = "127.0.0.1:5432"\nprotocol = "tcp"\nsource_address = "127.0.0.1"')

        mesh["d"].run("install", "-d", "-o", "postgres", "/var/lib/db", "/run/postgresql")
        mesh["d"].run(POSTGRES / "initdb", "--auth=trust", "--no-sync", "/var/lib/db", user="postgres")
        for name in "abcd":
            self.boot(name)
        self.sql("CREATE TABLE delay AS SELECT 0.0 AS seconds, 1 AS one_of")
        self.wait_for_endpoints()

    def add(self, name, service, keys):
        host = self.mesh.add(name, [service])
        host.write("/etc/starling/conf.d/shop.toml", f'[[service]]\nname = "{service}"\n{keys}\n')

    def boot(self, name):
        host = self.mesh[name]
        if name == "d":
            self.start_database()
        else:
            application = "incident_shop:front" if name == "a" else "incident_shop:orders"
            options = ["--bind=127.0.0.1:8080", "--threads=40", "--keep-alive=600", f"--chdir={Path(__file__).parent}"]
            host.start("gunicorn", self.python, "-B", "-m", "gunicorn", *options, application)
            until(f"gunicorn on {name} responds", lambda: host.run("curl", "-s", "127.0.0.1:8080"), CommandFailed)
        host.start_agent()

    def start_database(self):
        self.mesh["d"].start("postgres", POSTGRES / "postgres", "-D", "/var/lib/db", user="postgres")
        until("PostgreSQL responds", lambda: self.sql("SELECT 1"), CommandFailed)

    def wait_for_endpoints(self):
        for host, service, ready in [("a", "front", 1), ("a", "orders", 2), ("b", "db", 1), ("c", "db", 1)]:
            self.mesh[host].wait_for_endpoints(service, ready)

    def sql(self, statement):
        return self.mesh["d"].run(POSTGRES / "psql", "-c", statement, user="postgres")

    def starling(self, *arguments):
        return self.mesh["a"].run("starling", *arguments)

    def stat(self, *arguments):
        return json.loads(self.starling("stat", *arguments, "-o", "json"))

    def headline(self):
        return self.stat("--mesh")["headline"]

    def row(self, service):
        (row,) = (call for call in self.stat("--mesh", "--since=1h")["calls"] if call["destination"] == service)
        return row

    def spans(self):
        """The spans that the programs' SDKs have recorded."""
        lines = (line for log in self.mesh.directory.glob("*-gunicorn.log") for line in log.read_text().splitlines())
        return [json.loads(line.removeprefix("span ")) for line in lines if line.startswith("span ") and line.endswith("}")]

    def crossed_timeouts(self):
        """The number of calls that timed out while their response was under way. Starling may have delivered it."""
        spans = self.spans()
        ends = {span["context"]["span_id"]: datetime.fromisoformat(span["end_time"]) for span in spans}
        timeouts = {span["context"]["span_id"] for span in spans if span["status"].get("description", "").startswith("ReadTimeout")}

        responses = [(span["parent_id"], ends[span["context"]["span_id"]]) for span in spans if span["parent_id"] in timeouts]
        return len({call for call, sent in responses if sent <= ends[call] <= sent + MAX_RESPONSE_TRANSIT})

    def assert_counts(self, service, sent, unsuccessful, undecided=0):
        until(f"all requests to {service} are counted", lambda: self.row(service)["requests"] >= sent)
        row = self.row(service)
        failed = round((1 - row["success"]) * row["requests"])

        message = f"{service}: Starling has counted {failed} failures of {row['requests']}, and its clients {unsuccessful} of {sent}"
        assert row["requests"] == sent and unsuccessful - undecided <= failed <= unsuccessful, message

    def get(self, path):
        """Returns whether the client is content. It ends polls and event streams itself."""
        is_endless = path in ("/poll", "/events")
        with contextlib.closing(http.client.HTTPConnection("10.99.0.1", 8000, timeout=1 if is_endless else 10)) as connection:
            try:
                connection.request("GET", path)
                response = connection.getresponse()
                response.read()
            except TimeoutError:
                return is_endless
        return response.status in (200, 404)

    @contextlib.contextmanager
    def clients(self, paths=("/orders/{}",), rate=REQUESTS_PER_SECOND):
        """Sends requests at a fixed rate. Afterwards, Starling must have counted exactly what these clients and front have."""

        def send():
            number = next(self.numbers)
            return pool.submit(self.get, paths[number % len(paths)].format(number))

        try:
            with self.mesh["a"].network(), ThreadPoolExecutor(200) as pool, Repeating(send, 1 / rate) as load:
                yield load
        finally:
            self.sent += len(load.results)
            self.unsuccessful += sum(not call.result() for call in load.results)

        self.assert_counts("front", self.sent, self.unsuccessful)
        calls = [span["status"]["status_code"] for span in self.spans() if span["kind"] == "SpanKind.CLIENT"]
        self.assert_counts("orders", len(calls), calls.count("ERROR"), self.crossed_timeouts())
