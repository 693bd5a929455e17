# PostgreSQL, for muster and for your applications. The requests are lowered for small servers.
module: etcd
shipped: etcd
asks: {cpu_millis: 100, memory_mib: 256}
---
module: postgres
shipped: postgres
asks: {cpu_millis: 150, memory_mib: 512}
