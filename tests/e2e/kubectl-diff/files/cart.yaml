apiVersion: shop.example.com/v1
kind: Cart
metadata: {name: first}
spec: {size: 1}
