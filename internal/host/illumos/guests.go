package illumos

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Foreign returns the zones and virtual machines known to vmadm(8), including stopped
// ones, whose data is still on the pool. It returns nil if they cannot be listed.
func (m *Machine) Foreign() []api.ForeignName {
	vmadm := filepath.Join(m.Root, "usr/sbin/vmadm")
	if _, err := os.Stat(vmadm); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	output, err := runTool(vmadm, "list", "-p", "-o", "uuid,type", "-s", "uuid")
	if err != nil {
		m.Log.Warn("cannot list zones", "error", err)
		return nil
	}
	all := []api.ForeignName{}
	for line := range strings.Lines(string(output)) {
		id, kind, _ := strings.Cut(strings.TrimSpace(line), ":")
		if id == "" {
			continue
		}
		w := api.ForeignName{Kind: "zone"}
		if w.Name, err = api.ParseUUID(id); err != nil {
			m.Log.Warn("cannot parse the output of vmadm", "error", err)
			return nil
		}
		if kind == "KVM" || kind == "BHYV" {
			w.Kind = "vm"
		}
		all = append(all, w)
	}
	return inventory.TruncateWorkloads(all)
}
