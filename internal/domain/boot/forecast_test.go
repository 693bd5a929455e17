package boot

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

func TestOutlook(t *testing.T) {
	now, ref := time.Unix(1e9, 0), api.ImageRef{Name: "one", Digest: "sha256:1"}
	type facts struct {
		node    api.Node
		record  api.BootRecord
		images  []api.Image
		booters []api.BooterStatus
		local   *api.LocalBoot
	}
	for _, c := range []struct {
		change   func(*facts)
		boots    api.Certainty
		obstacle Obstacle
		reason   string
	}{
		{func(*facts) {}, "yes", NoObstacle, "image one from the network"},
		{func(f *facts) { f.record.State = api.BootDecommissioned }, "no", RecordNotServed, "muster boot enable 02:00:00:00:00:01"},
		{func(f *facts) { f.record.State = api.Enrolling }, "no", RecordNotServed, "image"},
		{func(f *facts) { f.record.ServerUUID = "another" }, "no", RecordNotServed, "no boot record belongs to it"},
		{func(f *facts) { f.record.AssignedImage = nil }, "no", RecordNotServed, "has no image"},
		{func(f *facts) { f.record.Network = "gone" }, "no", RecordNotServed, "not in the boot policy"},
		{func(f *facts) { f.images = nil }, "no", RecordNotServed, "no longer stored"},
		{func(f *facts) { f.images[0].Variants[0].Arch = "arm64" }, "no", RecordNotServed, "no variant"},
		{func(f *facts) { f.booters = nil }, "no", BooterFault, "no booter is serving"},
		{func(f *facts) { f.booters[0].Staged = nil }, "unknown", ImageNotStaged, "has not downloaded"},
		{func(f *facts) {
			f.booters[0].Staged, f.booters[0].StagingErrors = nil, map[string]string{"sha256:1": "disk full"}
		}, "no", BooterFault, "disk full"},
		{func(f *facts) { f.booters, f.local = nil, &api.LocalBoot{Ready: 1, Image: ref} }, "yes", NoObstacle, "from its disks"},
		{func(f *facts) {
			f.booters, f.local = nil, &api.LocalBoot{Ready: 1, Image: ref, Problem: "no boot entry"}
		}, "unknown", NoObstacle, "no boot entry"},
		{func(f *facts) { f.record.Mode, f.record.RescueUntil = api.RescueMode, new(now.Add(time.Hour)) }, "unknown", NoObstacle, "rescue mode"},
		{func(f *facts) { f.node.Link.Image = api.ImageRef{} }, "unknown", NoObstacle, "installed system"},
	} {
		f := facts{
			node:    api.Node{ServerUUID: "u", Link: &api.NodeLink{Image: ref}},
			record:  api.BootRecord{MAC: "02:00:00:00:00:01", State: api.Enrolled, ServerUUID: "u", AssignedImage: &ref, Network: "admin", Address: "10.0.0.5"},
			images:  []api.Image{{Name: ref.Name, Digest: ref.Digest, Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}},
			booters: []api.BooterStatus{{Booter: "b", Networks: []string{"admin"}, Staged: []string{ref.Digest}}},
		}
		c.change(&f)
		policy := api.BootPolicy{Networks: []api.AdminNetwork{{Name: "admin", Prefix: "10.0.0.0/24"}}}
		o := NewForecast(policy, f.images, f.booters, now).Outlook(&f.node, []api.BootRecord{f.record}, f.local, api.ImageRef{})
		if o.Boots != c.boots || o.Obstacle != c.obstacle || !strings.Contains(o.Reason, c.reason) {
			t.Errorf("got %+v, want %s, %d, %q", o, c.boots, c.obstacle, c.reason)
		}
	}
}
