package machinecmd

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/approval"
)

func TestEachSerialNumberConfirmsOneMachine(t *testing.T) {
	entry := func(uuid, serial string, data ...string) approval.Entry {
		return approval.Entry{Plan: api.SetupPlan{ServerUUID: uuid, Serial: serial}, Data: data}
	}
	review := approval.Review{Groups: []approval.Group{{Machines: []approval.Entry{
		entry("empty", "SLED"), entry("a", "SLED", "ext4"), entry("b", "SLED", "xfs"), entry("c", "X,1", "zfs")}}}}
	for serials, want := range map[string]string{
		"SLED,SLED,X,1":       "",
		"X,1,SLED,SLED":       "",
		"SLED,X,1":            "in --serial: SLED",
		"SLED,SLED":           "in --serial: X,1",
		"SLED,SLED,X,1,OTHER": `"OTHER" is not`,
	} {
		o := &approver{App: new(cmdutil.App)}
		o.Flags.Yes, o.Flags.Serial = true, serials
		confirmed, err := o.confirmBatch(t.Context(), review)
		if want == "" && (err != nil || len(confirmed) != 4) || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("--serial %s: got %v, %v; want %q", serials, confirmed, err, want)
		}
	}
}
