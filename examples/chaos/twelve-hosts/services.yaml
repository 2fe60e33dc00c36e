# Twelve hosts in three zones, each with a web server.
zones: { a: 4, b: 4, c: 4 }
services:
  - { name: web, run: python3 -m http.server 8080, address: 127.0.0.1:8080, port: 80 }
