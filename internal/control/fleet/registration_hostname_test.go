package fleet

import (
	"testing"

	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// A reported hostname ends up in templates and scripts, so only plain names are
// accepted.
func TestOnlyPlainHostnameIsAccepted(t *testing.T) {
	for reported, want := range map[string]string{
		"db-2.example.org": "db-2.example.org", "": "db1", "{{ secret_key }}": "db1", "$(reboot)": "db1", "-rf": "db1", "db2\n": "db1",
	} {
		var r store.Registration
		r.Hostname = "db1"
		if r.ApplySysinfo(store.Sysinfo{Facts: inventory.Facts{Hostname: reported}}); r.Hostname != want {
			t.Errorf("reported %q, stored %q", reported, r.Hostname)
		}
	}
}
