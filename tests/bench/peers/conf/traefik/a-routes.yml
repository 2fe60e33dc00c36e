http:
  routers: {r: {rule: "PathPrefix(`/`)", entryPoints: [web], service: b}}
  services: {b: {loadBalancer: {serversTransport: mtls, passHostHeader: true, servers: [{url: "https://10.77.0.2:8443"}]}}}
  serversTransports:
    mtls:
      serverName: mesh-b.test
      rootCAs: [@CERTS@/ca.pem]
      certificates: [{certFile: @CERTS@/a.crt, keyFile: @CERTS@/a.key}]
      maxIdleConnsPerHost: 512
tcp:
  routers:
    r: {rule: "HostSNI(`*`)", entryPoints: [tcp], service: b}
    r2: {rule: "HostSNI(`*`)", entryPoints: [tcp2], service: b2}
  services:
    b: {loadBalancer: {serversTransport: mtls, servers: [{address: "10.77.0.2:8444", tls: true}]}}
    b2: {loadBalancer: {serversTransport: mtls, servers: [{address: "10.77.0.2:8445", tls: true}]}}
  serversTransports:
    mtls:
      tls:
        serverName: mesh-b.test
        rootCAs: [@CERTS@/ca.pem]
        certificates: [{certFile: @CERTS@/a.crt, keyFile: @CERTS@/a.key}]
