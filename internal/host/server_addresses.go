package host

import (
	"path/filepath"

	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/proto/setup"
)

// addressFile returns the path of the file in the given state directory that holds the control plane
// addresses that the agent has learned.
func addressFile(state string) string { return filepath.Join(state, "addresses") }

// learnAddresses returns the control plane's addresses for a running agent, starting with those in
// the credential. Addresses that the agent learns later are saved in the state directory, or only
// kept in memory if state is "".
func (e *env) learnAddresses(state string, c setup.Credential) (addresses *client.Addresses, err error) {
	if state == "" {
		addresses, err = client.NewAddresses(c.Addresses(), nil, nil)
	} else {
		logError := func(err error) { e.logf("%v", err) }
		addresses, err = clientfile.OpenAddresses(addressFile(state), c.Addresses(), logError)
	}
	if err != nil {
		return addresses, err
	}
	addresses.OnFailover = func(f client.Failover) { e.logLimited(f.String()) }
	useProxy(addresses, state)
	return addresses, nil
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

// useProxy makes every client that is built on the given address list follow the proxy setting saved in
// the state directory. Requests to this machine itself bypass the proxy.
func useProxy(addresses *client.Addresses, state string) {
	proxy.UseStateDir(state)
	addresses.Proxy = client.ExceptThisHost(proxy.ForRequest)
}
