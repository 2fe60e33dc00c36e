# East imports west's orders, as orders.shop-at-west.
apiVersion: starling/v1
kind: MeshLink
metadata: { name: west }
spec:
  fingerprint: "@FINGERPRINT@" # of west
  gateways: [gw]
  dial: ["127.0.0.1:18948"]
  imports: [orders.shop]
