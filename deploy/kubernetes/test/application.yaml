# An application that knows nothing of the mesh. Each kind of call crosses between the nodes, and is never retried.
apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: app, namespace: shop }
data:
  main: |
    me=$1
    check() { case $2 in secret-*) ;; *) echo "FAILED $(date +%T) $1: $2"; return 1 ;; esac; }
    get() { check "$2" "$(wget -T 20 -qO- "http://$2/?secret-$me-$1-http" 2>&1)"; }
    query() { check "$1:5432" "$(echo "secret-$me-db-sql" | timeout 20 nc "$1" 5432 2>&1)"; }

    front() { get orders orders; get orders orders.shop.svc.cluster.local; }
    orders() { get cart "$CART_SERVICE_HOST"; }
    cart() { get db db:8080; db; }
    db() { for peer in db-0.db db-1.db; do get db $peer:8080; query $peer; done; }

    if [ $me = report ]; then get orders orders.shop && query db-0.db && query db-1.db; exit; fi

    mkdir /www
    echo secret-response >/www/index.html
    echo up 1 >/www/metrics
    # No Service declares the metrics port.
    for port in 9090 8080; do httpd -p $port -h /www; done
    if [ $me = db ]; then nc -ll -p 5432 -e sh -c 'read -r line; echo secret-response' & fi

    until [ -z "$($me)" ]; do sleep 1; done
    while sleep 1; do $me; echo round; done
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: front, namespace: shop }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: orders, namespace: shop }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: cart, namespace: shop }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: db, namespace: shop }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: report, namespace: shop }
---
apiVersion: v1
kind: Service
metadata: { name: front, namespace: shop }
spec: { selector: { app: front }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: orders, namespace: shop }
spec: { selector: { app: orders }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: cart, namespace: shop }
spec: { selector: { app: cart }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: db, namespace: shop }
spec: { selector: { app: db }, clusterIP: None, ports: [{ name: api, port: 8080 }, { name: sql, port: 5432 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: front, namespace: shop }
spec:
  selector: { matchLabels: { app: front } }
  template:
    metadata: { labels: { app: front } }
    spec:
      serviceAccountName: front
      nodeSelector: { kubernetes.io/hostname: node1 }
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, /app/main, front]
          volumeMounts: [{ name: app, mountPath: /app }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 2, timeoutSeconds: 20 }
      volumes: [{ name: app, configMap: { name: app } }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: orders, namespace: shop }
spec:
  selector: { matchLabels: { app: orders } }
  template:
    metadata: { labels: { app: orders } }
    spec:
      serviceAccountName: orders
      nodeSelector: { kubernetes.io/hostname: node2 }
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, /app/main, orders]
          volumeMounts: [{ name: app, mountPath: /app }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 2, timeoutSeconds: 20 }
      volumes: [{ name: app, configMap: { name: app } }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: cart, namespace: shop }
spec:
  selector: { matchLabels: { app: cart } }
  template:
    metadata: { labels: { app: cart } }
    spec:
      serviceAccountName: cart
      nodeSelector: { kubernetes.io/hostname: node1 }
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, /app/main, cart]
          volumeMounts: [{ name: app, mountPath: /app }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 2, timeoutSeconds: 20 }
      volumes: [{ name: app, configMap: { name: app } }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db, namespace: shop }
spec:
  serviceName: db
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      serviceAccountName: db
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: db } } }
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, /app/main, db]
          volumeMounts: [{ name: app, mountPath: /app }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 2, timeoutSeconds: 20 }
      volumes: [{ name: app, configMap: { name: app } }]
---
apiVersion: batch/v1
kind: Job
metadata: { name: report, namespace: shop }
spec:
  backoffLimit: 0
  template:
    metadata: { labels: { app: report } }
    spec:
      serviceAccountName: report
      nodeSelector: { kubernetes.io/hostname: node1 }
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: busybox:1
          command: [sh, /app/main, report]
          volumeMounts: [{ name: app, mountPath: /app }]
      volumes: [{ name: app, configMap: { name: app } }]
