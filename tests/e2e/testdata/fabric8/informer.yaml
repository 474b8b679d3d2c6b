apiVersion: v1
kind: Pod
metadata: {name: informer}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers:
  - name: informer
    image: $IMAGE
    command: [sh, -c, "exec /usr/lib/jvm/java-17-openjdk-*/bin/java -XX:TieredStopAtLevel=1 -cp '/opt:/opt/*' Informer"]
    volumeMounts:
    - {name: classes, mountPath: /opt, readOnly: true}
    # The JVM is the host's.
    - {name: lib, mountPath: /usr/lib, readOnly: true}
    - {name: lib, mountPath: /lib, readOnly: true}
    - {name: lib64, mountPath: /lib64, readOnly: true}
    - {name: settings, mountPath: /etc/java-17-openjdk, readOnly: true}
  volumes:
  - {name: classes, hostPath: {path: $CLASSES}}
  - {name: lib, hostPath: {path: /usr/lib}}
  - {name: lib64, hostPath: {path: /usr/lib64}}
  - {name: settings, hostPath: {path: /etc/java-17-openjdk}}
