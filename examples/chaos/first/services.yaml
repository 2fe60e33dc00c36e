# A web server on each of four hosts, and a database that only zone a has. It needs nothing but Python.
zones: { a: 2, b: 2 }
services:
  - { name: web, run: python3 -m http.server 8080, address: 127.0.0.1:8080, port: 80 }
  - { name: db, run: python3 -m http.server 8081, address: 127.0.0.1:8081, port: 80, hosts: [a] }
