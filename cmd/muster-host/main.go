// Command muster-host is the agent that runs on every node.
package main

import "muster.internal/internal/host"

func main() { host.Main() }
