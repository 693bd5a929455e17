package draft

import (
	"strings"
	"testing"

	"muster.internal/api"
)

func TestRender(t *testing.T) {
	d := New()
	d.Name, d.VM, d.SHA256 = "mail", "https://images.example.net/a.qcow2", strings.Repeat("a", 64)
	_, m, err := d.Render()
	if err != nil {
		t.Fatal(err)
	}
	if g := m.Guest(); g.CPUs != 2 || g.MemoryMiB != 2048 || g.Disks[0].SizeMiB != 20480 || g.Bridge != "br0" {
		t.Errorf("the guest is %+v", g)
	}
	for _, name := range []string{"Mail", "mail # a comment", "mail\nconfirm: 1m"} {
		d.Name = name
		if _, _, err := d.Render(); !api.IsCode(err, api.CodeInvalid) {
			t.Errorf("the name %q: %v", name, err)
		}
	}
}
