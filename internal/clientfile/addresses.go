package clientfile

import (
	"fmt"

	"muster.internal/client"
)

// OpenAddresses returns the control plane's addresses: those in configuredAddresses, and those saved in
// the file at path. The result rewrites that file when it learns of other addresses, and passes any
// write error to warn. If warn is nil, the file is only read.
func OpenAddresses(path, configuredAddresses string, warn func(error)) (*client.Addresses, error) {
	saved := load(path, configuredAddresses).Addresses
	if warn == nil {
		return client.NewAddresses(configuredAddresses, saved, nil)
	}
	return client.NewAddresses(configuredAddresses, saved, func(addresses []string) {
		if err := save(path, contents{Configured: configuredAddresses, Addresses: addresses}); err != nil {
			warn(fmt.Errorf("cannot save the control plane's addresses, so a restart forgets them: %w", err))
		}
	})
}
