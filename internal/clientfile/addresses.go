package clientfile

import (
	"fmt"

	"muster.internal/client"
)

// OpenAddresses returns the configured addresses together with those saved at path, and keeps the
// file up to date. Errors in writing it go to warn. With a nil warn, the file is only read.
func OpenAddresses(path, configured string, warn func(error)) (*client.Addresses, error) {
	saved := load(path, configured).Addresses
	if warn == nil {
		return client.NewAddresses(configured, saved, nil)
	}
	return client.NewAddresses(configured, saved, func(addresses []string) {
		if err := save(path, contents{Configured: configured, Addresses: addresses}); err != nil {
			warn(fmt.Errorf("cannot save the control plane's addresses, so a restart forgets them: %w", err))
		}
	})
}
