# West lets east's front call its orders.
apiVersion: starling/v1
kind: MeshLink
metadata: { name: east }
spec:
  fingerprint: "@FINGERPRINT@" # of east
  gateways: [gw]
  exports: [{ service: orders.shop, from: [front.shop] }]
