package status

import (
	"fmt"

	"muster.internal/api"
)

// checkBootLimits adds to l an item for each boot network, and each quota on unapproved machines, that
// is turning new machines away.
func (f *Fleet) checkBootLimits(l *itemList) {
	for _, n := range f.Networks {
		if n.Note != "" {
			l.add(api.AttentionBootLimit, newSubject("network "+n.Name, api.RefBootPolicy, ""), n.Note, "boot networks")
		}
	}
	for _, q := range f.Quotas {
		if q.Note == "" {
			continue
		}
		about := newSubject("boot policy", api.RefBootPolicy, "")
		if q.Booter != "" {
			about = newSubject("booter "+q.Booter, api.RefBooter, q.Booter)
		}
		l.add(api.AttentionBootLimit, about, fmt.Sprintf("%d of %d %s; %s", q.Used, q.Cap, q.Name, q.Note), "boot limits")
	}
}

// describeBootConflict words the conflict on a boot record.
func describeBootConflict(c *api.BootConflict) string {
	if len(c.Declined) > 0 {
		return "address conflict: " + c.Reason
	}
	return "identity conflict: " + c.Reason + "; nothing was changed"
}
