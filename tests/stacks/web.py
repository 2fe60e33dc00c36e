"""An HTTP client, and nginx as a server that responds with its name."""

import contextlib
import http.client
from urllib.parse import urlsplit

from testnet import MAX_WAIT_SECONDS

ERRORS = (OSError, http.client.HTTPException)


def request(host, url, method="GET", body=None, headers=None):
    """Returns the status and body of a request over a new connection."""
    parts = urlsplit(url)
    with host.network(), contextlib.closing(http.client.HTTPConnection(parts.netloc, timeout=MAX_WAIT_SECONDS)) as connection:
        connection.request(method, url.removeprefix(f"http://{parts.netloc}"), body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def start_nginx(host, name, port):
    """/primary responds with 200 only while the host has the file /run/primary."""
    host.write(f"/var/lib/nginx/{name}.conf", f"""
        daemon off;
        pid /run/{name}.pid;
        error_log stderr;
        events {{}}
        http {{
            access_log off;
            log_not_found off;
            server {{
                listen 127.0.0.1:{port};
                location / {{ return 200 "{name}"; }}
                location /primary {{ root /run; }}
            }}
        }}
    """)
    host.start(name, "nginx", "-e", "stderr", "-c", f"/var/lib/nginx/{name}.conf")
