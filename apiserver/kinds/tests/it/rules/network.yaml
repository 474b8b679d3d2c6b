# The format is documented in ../rules.rs.
- kind: networking.k8s.io/v1 IngressClass
  state: "done: needs an external controller, as upstream does"
  defaults:
  - given: {spec: {parameters: {kind: Settings, name: main}}}
    becomes: {spec: {parameters: {kind: Settings, name: main, scope: Cluster}}}
  invalid:
  - with: {spec: {controller: null, parameters: {name: null, scope: Namespace}}}
    errors: |
      spec.controller: Required value
      spec.parameters.name: Required value
      spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'
  - with: {spec: {controller: plain, parameters: {namespace: a}}}
    errors: |
      spec.controller: Invalid value: "plain": must be a domain-prefixed path (such as "acme.io/foo")
      spec.parameters.namespace: Forbidden: `parameters.scope` is set to 'Cluster'
  updates:
  - with: {spec: {controller: example.com/other}}
    errors: |
      spec.controller: Invalid value: "example.com/other": field is immutable
- kind: networking.k8s.io/v1 Ingress
  state: "done: needs an external controller, as upstream does"
  defaults: []
  invalid:
  - with: {spec: {rules: null}}
    errors: |
      spec: Invalid value: null: either `defaultBackend` or `rules` must be specified
  - with:
      metadata: {annotations: {kubernetes.io/ingress.class: other}}
      spec: {rules: [{host: 10.0.0.1}, {host: a.b, http: {paths: [{path: /, backend: {}}]}}], tls: [{hosts: [Bad], secretName: Bad}]}
    errors: |
      annotations.kubernetes.io/ingress.class: Invalid value: "other": must match `ingressClassName` when both are specified
      spec.rules[0].host: Invalid value: "10.0.0.1": must be a DNS name, not an IP address
      spec.rules[1].http.paths[0].pathType: Required value: pathType must be specified
      spec.tls[0].hosts[0]: Invalid value: "Bad": a lowercase RFC 1123 subdomain must consist of...
      spec.tls[0].secretName: Invalid value: "Bad": a lowercase RFC 1123 subdomain must consist of...
  updates: []
- kind: networking.k8s.io/v1 IPAddress
  defaults: []
  invalid:
  - with: {metadata: {name: "2001:DB8::1"}, spec: {parentRef: null}}
    errors: |
      metadata.name: Invalid value: "2001:DB8::1": must be in canonical form ("2001:db8::1")
      spec.parentRef: Required value
  updates:
  - with: {spec: {parentRef: {name: other}}}
    errors: |
      spec.parentRef: Invalid value: ...
- kind: networking.k8s.io/v1 NetworkPolicy
  state: done
  defaults:
  - given: {spec: {podSelector: {}, egress: [{ports: [{port: 53}]}]}}
    becomes: {spec: {podSelector: {}, egress: [{ports: [{port: 53, protocol: TCP}]}], policyTypes: [Ingress, Egress]}}
  - given: {spec: {podSelector: {}}}
    becomes: {spec: {podSelector: {}, policyTypes: [Ingress]}}
  invalid:
  - with:
      spec:
        ingress:
        - from:
          - ipBlock: {cidr: 10.0.0.1/8}
          - ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/8, 11.0.0.0/16, 10.1.0.0/16]}
          - ipBlock: {cidr: everywhere}
          - {}
    errors: |
      spec.ingress[0].from[0].ipBlock.cidr: Invalid value: "10.0.0.1/8": must not have bits set beyond the prefix length
      spec.ingress[0].from[1].ipBlock.except[0]: Invalid value: "10.0.0.0/8": must be a strict subset of `cidr`
      spec.ingress[0].from[1].ipBlock.except[1]: Invalid value: "11.0.0.0/16": must be a strict subset of `cidr`
      spec.ingress[0].from[2].ipBlock.cidr: Invalid value: "everywhere": must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)
      spec.ingress[0].from[3]: Required value: must specify a peer
  - with: {spec: {podSelector: null}}
    errors: ""
  updates: []
- kind: networking.k8s.io/v1 ServiceCIDR
  state: "done"
  defaults: []
  invalid:
  - with: {spec: {cidrs: null}}
    errors: |
      spec.cidrs: Required value: at least one CIDR required
  - with: {spec: {cidrs: [10.0.0.1/16, 10.1.0.0/16]}}
    errors: |
      spec.cidrs[0]: Invalid value: "10.0.0.1/16": must not have bits set beyond the prefix length
      spec.cidrs: Invalid value: ["10.0.0.1/16","10.1.0.0/16"]: may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64
  updates:
  - with: {spec: {cidrs: [10.200.0.0/16, "fd00:1::/112"]}}
    errors: |
      spec.cidrs[0]: Invalid value: "10.200.0.0/16": field is immutable
  - with: {spec: {cidrs: [10.100.0.0/16]}}
    errors: |
      spec.cidrs: Invalid value: ["10.100.0.0/16"]: field is immutable
  - given: {spec: {cidrs: [10.100.0.0/16]}}
    with: {spec: {cidrs: [10.100.0.0/16, "fd00:1::/112"]}}
    errors: ""
- kind: discovery.k8s.io/v1 EndpointSlice
  defaults:
  - given: {ports: [{port: 1}]}
    becomes: {ports: [{port: 1, name: "", protocol: TCP}]}
  invalid:
  - with: {addressType: null}
    errors: |
      addressType: Required value
  - with: {endpoints: [{addresses: [127.0.0.1]}, {addresses: ["fd00::1"]}, {addresses: []}]}
    errors: |
      endpoints[0].addresses[0]: Invalid value: "127.0.0.1": may not be in the loopback range (127.0.0.0/8, ::1/128)
      endpoints[1].addresses: Invalid value: "fd00::1": must be an IPv4 address
      endpoints[2].addresses: Required value: must contain at least 1 address
  - with: {endpoints: [{addresses: [10.0.0.1], hints: {forNodes: [{name: a}, {name: a}]}}]}
    errors: |
      endpoints[0].hints.forNodes[1].name: Duplicate value: "a"
  updates:
  - with: {addressType: IPv6, endpoints: [{addresses: ["fd00::1"]}]}
    errors: |
      addressType: Invalid value: "IPv6": field is immutable
