module: web-staging
from: ../../roles/nginx
place: {each_node: true, where: {env: staging}}
vars:
  workers: 1
  headers: {X-Served-By: "{{ node.hostname }}", X-Robots-Tag: noindex}
  sites:
  - {name: shop, hosts: [shop.staging.example.com]}
  - {name: preview, port: 8081, proxy: "http://192.0.2.12"}
