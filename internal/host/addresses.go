package host

import (
	"path/filepath"

	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/proto/setup"
)

// addressFile returns the path of the learned control plane addresses in a state directory.
func addressFile(state string) string { return filepath.Join(state, "addresses") }

// learnAddresses returns the addresses for a running agent, and saves those that it learns.
// Without a state directory it keeps them in memory.
func (e *env) learnAddresses(state string, c setup.Credential) (addresses *client.Addresses, err error) {
	if state == "" {
		addresses, err = client.NewAddresses(c.Addresses(), nil, nil)
	} else {
		addresses, err = clientfile.OpenAddresses(addressFile(state), c.Addresses(), func(err error) { e.logf("%v", err) })
	}
	if err == nil {
		addresses.OnFailover = func(f client.Failover) { e.logLimited(f.String()) }
		useProxy(addresses, state)
	}
	return addresses, err
}

// newCommandClient returns a client for a command that runs beside the agent. It uses the
// addresses that the agent has learned.
func newCommandClient(state string, c setup.Credential, t client.Trust) (*client.Client, error) {
	addresses, err := clientfile.OpenAddresses(addressFile(state), c.Addresses(), nil)
	if err != nil {
		return nil, err
	}
	useProxy(addresses, state)
	return client.NewWithAddresses(addresses, "", t)
}

// useProxy makes the clients of addresses follow the proxy setting in a state directory.
func useProxy(addresses *client.Addresses, state string) {
	proxy.UseStateDir(state)
	addresses.Proxy = client.ExceptThisHost(proxy.ForRequest)
}
