# muster itself. Its replicas start on the nodes that "muster admin master-key allow" has named.
module: musterd
shipped: musterd
asks: {cpu_millis: 100, memory_mib: 512}
