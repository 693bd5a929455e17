package netboot

import (
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// FindSSHKeys is a store.AccessFinder for the boot policy's SSH keys. It returns all of them, because muster does
// not know who holds a private key: one admin often adds another's. They are kept for the same reason.
func FindSSHKeys(from db.Querier, _ time.Time, _ string) (all []store.Access, _ error) {
	policy, err := store.FindBootPolicy(from)
	if err != nil {
		return nil, err
	}
	for _, key := range policy.SSHKeys {
		fingerprint, comment := api.DescribeSSHKey(key)
		description := fmt.Sprintf("SSH key %q logs in as root; if it is theirs, run muster boot policy set --rm-ssh-key %s", comment, fingerprint)
		all = append(all, store.Access{CreatedAccess: api.CreatedAccess{Subject: store.BootPolicySubject(), Description: description}})
	}
	return all, nil
}
