// Package netboot manages network boot: boot records, the boot policy, booters,
// images and root passwords.
package netboot

import "muster.internal/internal/control/store"

// A Service implements the operations of this package. Each operation runs its
// own transactions. It is safe for concurrent use.
type Service struct {
	*store.Store
}
