package dev

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
)

// An offlineBooter reports that it cannot serve, once offline is set.
type offlineBooter struct {
	api.BooterService
	offline *atomic.Bool
	last    *atomic.Pointer[func() error] // repeats the last report
}

func (b offlineBooter) ReportBooter(ctx context.Context, s api.BooterStatus) error {
	report := func(ctx context.Context) error {
		s := s
		s.Offline = b.offline.Load()
		return b.BooterService.ReportBooter(ctx, s)
	}
	again := func() error { return report(context.WithoutCancel(ctx)) }
	b.last.Store(&again)
	return report(ctx)
}

func TestRebootNeedsABooterOrABootDisk(t *testing.T) {
	t.Parallel()
	booter := offlineBooter{offline: new(atomic.Bool), last: new(atomic.Pointer[func() error])}
	in := start(t, t.TempDir(), 187, Config{Machines: 2, Linked: true, Intercept: func(f api.BooterService) api.BooterService {
		return offlineBooter{f, booter.offline, booter.last}
	}})
	f, ctx := in.d.Fleet(), t.Context()
	var ids []string
	for i, want := range []string{"network only", "network, then 4 of 4 disks (simulated-1)"} {
		uuid := sim.Hardware(i + 1).UUID
		in.approve(uuid, api.SetupRequest{})
		testbed.WaitFor(in.t, "a node that boots from "+want, func() bool {
			n, err := f.Node(ctx, in.registration(uuid).NodeID)
			// The agent reports its EFI partitions before its first poll, which names the image that it runs.
			return err == nil && n.BootSources() == want && n.Link != nil
		})
		ids = append(ids, in.registration(uuid).NodeID)
	}
	old, err := f.Image(ctx, "simulated-2")
	if err != nil {
		t.Fatal(err)
	}
	old.Name, old.Digest, old.AddedAt, old.Variants[0].LocalBoot = "old", "", nil, false
	if _, err := f.AddImage(ctx, old, false); err != nil {
		t.Fatal(err)
	}
	if _, err := f.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids[1:], Image: "old"}); !api.IsCode(err, api.CodeInvalid) || !strings.Contains(err.Error(), "have EFI partitions") {
		t.Errorf("rebooting into an image that cannot open the pool: %v", err)
	}
	booter.offline.Store(true)
	testbed.WaitFor(in.t, "the booter to be offline", func() bool {
		(*booter.last.Load())()
		all, err := f.Booters(ctx)
		return err == nil && all[0].Offline
	})
	expectRefusal := func(reason string, err error) {
		t.Helper()
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), reason+", and no booter is serving") {
			t.Errorf("got %v, want a conflict because %s", err, reason)
		}
	}
	_, err = f.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids})
	expectRefusal("it boots only from the network", err)
	_, err = f.ForceReboot(ctx, api.ForceRebootRequest{NodeIDs: ids[:1]})
	expectRefusal("it boots only from the network", err)
	_, err = f.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids[1:], Image: "simulated-2"})
	expectRefusal("it must fetch image simulated-2 from the network", err)
	if _, err := f.RebootNodes(ctx, api.RebootRequest{NodeIDs: ids[1:]}); err != nil {
		t.Errorf("rebooting the node that has boot disks: %v", err)
	}
}
