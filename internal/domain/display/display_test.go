package display

import (
	"testing"
	"time"

	"muster.internal/api"
)

func TestClean(t *testing.T) {
	if got := Clean("a\x1b[2J\n\u009b\u202e\xffé"); got != "a·[2J····é" {
		t.Errorf("Clean = %q", got)
	}
	if got := ASCII([]byte("a\x00é\x7fbc"), 6, '.'); got != "a....b" {
		t.Errorf("ASCII = %q", got)
	}
	if got := Truncate("ééé", 3) + Truncate("éééé", 3); got != "ééééé…" {
		t.Errorf("Truncate = %q", got)
	}
}

func TestSizes(t *testing.T) {
	for bytes, want := range map[int64]string{
		0: "0 B", 999: "999 B", 1000: "1 kB", 99_600: "100 kB", 999_600: "1 MB", 960_197_124_096: "960 GB", 7_680e9: "7.68 TB",
	} {
		if got := Size(bytes); got != want {
			t.Errorf("Size(%d) = %s, want %s", bytes, got, want)
		}
	}
	if got := BinarySize(256 << 30); got != "256 GiB" {
		t.Errorf("BinarySize = %s", got)
	}
}

func TestDurations(t *testing.T) {
	for d, want := range map[time.Duration]string{
		-time.Second: "0 s, 0s", 59 * time.Second: "59 s, 59s", 90 * time.Minute: "90 min, 1h",
		47 * time.Hour: "47 h, 47h", 71 * time.Hour: "2 days, 2d",
	} {
		if got := Duration(d) + ", " + ShortDuration(d); got != want {
			t.Errorf("%s: %s, want %s", d, got, want)
		}
	}
}

// Remaining time is rounded, so an hour that has just begun shows as 1h.
func TestRemaining(t *testing.T) {
	for d, want := range map[time.Duration]string{
		time.Hour - time.Millisecond:        "1h",
		30*time.Minute - 2*time.Second:      "30m",
		24*time.Hour - time.Second:          "24h",
		90*24*time.Hour - time.Second:       "90d",
		2*time.Hour - 20*time.Minute:        "1h",
		time.Minute - 300*time.Millisecond:  "1m",
		59 * time.Second:                    "59s",
		10*time.Second - 2*time.Millisecond: "10s",
	} {
		if got := Remaining(d); got != want {
			t.Errorf("%s: %s, want %s", d, got, want)
		}
	}
}

func TestLabels(t *testing.T) {
	now := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, c := range []struct{ got, want Label }{
		{State(api.PlacementLost), Label{"lost", Danger}},
		{State("from_a_newer_server"), Label{"from_a_newer_server", Neutral}},
		{Rollout(api.Rollout{State: api.RolloutProgressing, Forced: true}), Label{"progressing (forced)", Busy}},
		{Webhook(api.Webhook{Failures: 1, DeliveredAt: &now}), Label{"failing", Danger}},
		{Webhook(api.Webhook{}), Label{"unused", Neutral}},
		{DiskFault(api.NodeDisk{MissingSince: &now}), Label{"missing", Danger}},
		{DiskFault(api.NodeDisk{}), Label{}},
	} {
		if c.got != c.want {
			t.Errorf("got %v, want %v", c.got, c.want)
		}
	}
	for days, want := range map[int]Severity{0: Danger, 13: Warning, 14: Neutral} {
		if got := KeyExpiry(api.APIKey{ExpiresAt: new(now.AddDate(0, 0, days))}, now); got != want {
			t.Errorf("a key that expires in %d days: %s, want %s", days, got, want)
		}
	}
}

func TestRebootNodes(t *testing.T) {
	all := []api.RolloutNode{{Step: api.RebootDone}, {Step: api.RebootPending, Deferral: api.DeferredDisconnected}, {Step: api.RebootFailed}}
	got := RebootNodes(all)
	if got[0].Step != api.RebootFailed || got[1].Step != "deferred" || all[1].Step != api.RebootPending {
		t.Errorf("got %+v from %+v", got, all)
	}
}

func TestExactDuration(t *testing.T) {
	for d, want := range map[time.Duration]string{90 * time.Minute: "90 min", 25 * time.Hour: "25 h", 168 * time.Hour: "7 d"} {
		if got := ExactDuration(d); got != want {
			t.Errorf("%v: got %q, want %q", d, got, want)
		}
	}
}

func TestImageSizeCountsSharedFilesOnce(t *testing.T) {
	shared := api.ImageFile{Digest: "a", Size: 100}
	i := api.Image{Variants: []api.ImageVariant{{Files: []api.ImageFile{shared}}, {Files: []api.ImageFile{shared, {Digest: "b", Size: 7}}}}}
	if got := ImageSize(i); got != 107 {
		t.Errorf("got %d, want 107", got)
	}
}

// Some words have another severity than usual for one kind of object.
func TestLabelsOfAmbiguousStates(t *testing.T) {
	for _, c := range [][2]Label{
		{State(api.InstallRunning), {"running", Good}},
		{Install(api.InstallRunning), {"running", Busy}},
		{Install(api.InstallFailed), {"failed", Danger}},
		{Step(api.StepWaiting), {"waiting", Busy}},
		{MachineStatus(api.StatusDraining), {"draining", Busy}},
		{MachineStatus(api.StatusInService), {"in_service", Good}},
		{State(api.MemberCatchingUp), {"catching-up", Busy}},
		{State(api.SeverityCritical), {"critical", Danger}},
	} {
		if c[0] != c[1] {
			t.Errorf("got %v, want %v", c[0], c[1])
		}
	}
}
