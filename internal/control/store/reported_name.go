package store

import (
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// A node's hostname and serial number select it in commands and files, and so decide which labels
// and secrets it gets. Once a machine is admitted, a different one that it reports is therefore
// only kept in a warning, until an admin accepts it.

// WithholdSerial keeps a changed serial number in a warning, and puts that into f. The first
// change stays until an admin has decided, so that what is accepted is what was shown.
func (r *Registration) WithholdSerial(f *inventory.Facts) {
	switch pending := r.Pending(api.SourceSerial); {
	case pending != "" && pending != r.Serial:
		f.Serial = pending
	case f.Serial == "" || strings.EqualFold(f.Serial, r.Serial):
		r.SetWarnings(api.SourceSerial, nil)
	default:
		r.SetWarnings(api.SourceSerial, []api.InventoryWarning{{Field: "serial", Pending: f.Serial,
			Message: fmt.Sprintf("it reports the serial number %.64q, which selects nothing until an admin accepts it", f.Serial)}})
	}
}
