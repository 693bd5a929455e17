module: web-production
from: ../../roles/nginx
place: {each_node: true, where: {env: production}}
vars:
  headers: {X-Served-By: "{{ node.hostname }}"}
  sites:
  - {name: shop, hosts: [shop.example.com, www.example.com]}
  - {name: blog.example.com}
  - {name: store.example.com, redirect: "http://shop.example.com"}
  - {name: sale.example.com, enabled: false}
