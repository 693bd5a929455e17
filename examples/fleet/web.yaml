module: web-staging
from: ../roles/nginx
place: {each_node: true, where: {env: staging}}
vars:
  workers: 1
  headers: {X-Served-By: "{{ node.hostname }}", X-Robots-Tag: noindex}
  sites:
  - {name: shop, hosts: [shop.staging.example.com]}
  - {name: preview, port: 8081, proxy: "http://192.0.2.12"}
---
module: web-production
from: ../roles/nginx
place: {each_node: true, where: {env: production}}
vars:
  headers: {X-Served-By: "{{ node.hostname }}"}
  sites:
  - {name: shop, hosts: [shop.example.com, www.example.com]}
  - {name: blog.example.com}
  - {name: store.example.com, redirect: "http://shop.example.com"}
  - {name: sale.example.com, enabled: false}
