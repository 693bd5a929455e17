// Package addressfile saves the control plane addresses that a client learns, so that it
// still finds a replica after a restart when the configured one is gone.
package addressfile

import (
	"encoding/json"
	"fmt"
	"os"

	"muster.internal/client"
	"muster.internal/internal/sys/atomicfile"
)

type contents struct {
	Configured string   `json:"configured"`
	Addresses  []string `json:"addresses"`
}

// Open returns the configured addresses together with those saved at path, and keeps the file
// up to date. Errors in writing it go to warn. With a nil warn, the file is only read.
//
// A file that is damaged, or was written for other configured addresses, is ignored: an
// operator who changes the configuration may mean another control plane.
func Open(path, configured string, warn func(error)) (*client.Addresses, error) {
	var saved contents
	if b, err := os.ReadFile(path); err != nil || json.Unmarshal(b, &saved) != nil || saved.Configured != configured {
		saved = contents{}
	}
	if warn == nil {
		return client.NewAddresses(configured, saved.Addresses, nil)
	}
	return client.NewAddresses(configured, saved.Addresses, func(addresses []string) {
		b, err := json.Marshal(contents{configured, addresses})
		if err == nil {
			err = atomicfile.Replace(path, append(b, '\n'), 0o600)
		}
		if err != nil {
			warn(fmt.Errorf("cannot save the control plane's addresses, so a restart forgets them: %w", err))
		}
	})
}
