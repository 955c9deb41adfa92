# SageDB on Kubernetes: three nodes, which clients reach at http://sage:4000. See docs/kubernetes.md, also
# for the lines that begin with "# TLS:". deploy/Containerfile makes the image.
apiVersion: v1
kind: Service
metadata:
  name: sage-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true # needed: nodes must find each other before any is ready
  selector:
    app: sage
  ports:
    - name: http
      port: 4000
---
apiVersion: v1
kind: Service
metadata:
  name: sage
spec:
  selector:
    app: sage
  ports:
    - name: http
      port: 4000
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sage
spec:
  serviceName: sage-nodes
  replicas: 3
  podManagementPolicy: Parallel # needed: no node is ready before a majority is up
  selector:
    matchLabels:
      app: sage
  template:
    metadata:
      labels:
        app: sage
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # keeps SAGE_PORT=tcp://… out of the environment
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000 # lets the program write to a new volume, which belongs to root
        seccompProfile: { type: RuntimeDefault }
      affinity: # remove this to try it on a single machine
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: sage
      containers:
        - name: sage
          image: sagedb:0.1.0
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # TLS: - { name: SAGE_URL, value: "https://localhost:4000" }
            # TLS: - { name: SAGE_TLS_CA, value: /etc/sage/tls/ca.crt }
          command: [sage, node]
          args:
            - --join=sage-0.sage-nodes.$(NAMESPACE).svc:4000,sage-1.sage-nodes.$(NAMESPACE).svc:4000,sage-2.sage-nodes.$(NAMESPACE).svc:4000
            - --advertise=$(POD).sage-nodes.$(NAMESPACE).svc:4000
            - --data=/data
            # Any client that reaches a pod may read and write, until you use the next lines instead.
            - --insecure
            # TLS: - --tls-ca=/etc/sage/tls/ca.crt
            # TLS: - --tls-cert=/etc/sage/tls/tls.crt
            # TLS: - --tls-key=/etc/sage/tls/tls.key
            # TLS: - --users=/etc/sage/users/users.json
          resources: # the server uses half of the memory
            requests: { cpu: 500m, memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          ports:
            - name: http
              containerPort: 4000
          readinessProbe:
            httpGet:
              path: /ready
              port: http
              # TLS: scheme: HTTPS
            periodSeconds: 2
          livenessProbe: # /health, not /ready: a node that waits for others must not be restarted
            httpGet:
              path: /health
              port: http
              # TLS: scheme: HTTPS
            failureThreshold: 6
          lifecycle:
            preStop: # until no client is sent here any more
              exec:
                command: [sleep, "5"]
          volumeMounts:
            - { name: data, mountPath: /data }
            # TLS: - { name: tls, mountPath: /etc/sage/tls }
            # TLS: - { name: users, mountPath: /etc/sage/users }
      # TLS: volumes:
      # TLS:   - { name: tls, secret: { secretName: sage-tls, defaultMode: 0440 } }
      # TLS:   - { name: users, secret: { secretName: sage-users, defaultMode: 0440 } }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sage
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: sage
