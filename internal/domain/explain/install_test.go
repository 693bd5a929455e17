package explain

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestSentToDisk(t *testing.T) {
	long := noon.Add(-24 * time.Hour)
	machine := api.Registration{Serial: "8CX2P53", State: api.Approved, LastSeen: long, DiskLayout: &api.SetupPlan{Install: &api.ImageInstall{}}}
	for ago, want := range map[int]api.ExplainVerdict{300: api.BootUnderway, 3000: api.BootStuck} {
		script := step(ago, "HTTP", "script.ipxe", "script", "done")
		script.Mode = "node"
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolled}, Machine: &machine,
			Traces: []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{script}}}})
		if x.Verdict != want || x.Cause != "sent_to_disk" {
			t.Errorf("after %d s: got %s, want %s: %s", ago, x.Verdict, want, x.Summary)
		}
	}
}
