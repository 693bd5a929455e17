package driver

import (
	"bytes"
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/network"
	"muster.internal/internal/host/tool"
)

// A networkDriver applies the network resource.
type networkDriver struct {
	network.Host
	isOnTrial bool // see resource.Declaration.NetworkOnTrial
}

func newNetworkDriver() *networkDriver {
	// A switch port that runs the spanning tree protocol takes 30 seconds to forward traffic, and a
	// bond with slow LACP can take another 30 seconds.
	return &networkDriver{Host: network.Host{Run: runNetworkCommand, Settle: 75 * time.Second}}
}

func (n *networkDriver) put(r *resource.Resource, _ string, _ resource.State) error {
	if n.isOnTrial {
		return n.PutOrAsk(r.Network)
	}
	return n.Put(r.Network)
}

func (n *networkDriver) takeRemarks() []string {
	removed := n.Removed
	n.Removed = nil
	if len(removed) == 0 {
		return nil
	}
	return []string{"this removed what other programs had added: " + api.ListSome(removed)}
}

func runNetworkCommand(command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	var stdout, stderr bytes.Buffer
	cmd := tool.Command(ctx, command, nil)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	return stdout.String(), tool.WithOutput(err, stderr.String())
}
