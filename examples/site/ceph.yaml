# Ceph, with an OSD on every adopted disk. The requests are lowered for small servers, and so are the
# daemons' caches.
module: ceph-mon
shipped: ceph-mon
asks: {cpu_millis: 100, memory_mib: 1024}
values:
  ceph_options: |
    mon_memory_target = 1G
---
module: ceph-mgr
shipped: ceph-mgr
asks: {cpu_millis: 50, memory_mib: 512}
---
module: ceph-osd
shipped: ceph-osd
asks: {cpu_millis: 150, memory_mib: 2048}
values:
  ceph_options: |
    osd_memory_target = 2G
---
module: ceph-client
shipped: ceph-client
