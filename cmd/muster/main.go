// Command muster is the command line for operators.
package main

import "muster.internal/internal/cli"

func main() { cli.Main() }
