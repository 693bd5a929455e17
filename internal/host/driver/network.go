package driver

import (
	"bytes"
	"context"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/network"
	"muster.internal/internal/host/tool"
)

func newNetworkDriver() driver {
	// A switch port that runs the spanning tree protocol takes 30 seconds to forward traffic, and a
	// bond with slow LACP can take another 30 seconds.
	h := &network.Host{Run: runNetworkCommand, Settle: 75 * time.Second}
	return driver{
		read:   func(string) (resource.State, error) { return h.Read() },
		put:    func(r *resource.Resource, _ string, _ resource.State) error { return h.Put(r.Network) },
		remove: func(string) error { return h.Remove() },
	}
}

func runNetworkCommand(command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	var stderr bytes.Buffer
	cmd := tool.Command(ctx, command, nil)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	return string(out), tool.WithOutput(err, stderr.String())
}
