package systemd

import "testing"

func TestOnlyABlockOfShutdownInhibitsAReboot(t *testing.T) {
	all := []inhibitor{
		{What: "shutdown", Who: "unattended-upgrades", Mode: "delay"},
		{What: "sleep:idle", Who: "player", Mode: "block"},
	}
	if got := describeShutdownInhibitor(all); got != "" {
		t.Errorf("a reboot waits for %s", got)
	}
	all = append(all, inhibitor{What: "sleep:shutdown", Who: "fwupd", Why: "updating the BIOS", Mode: "block", PID: 7})
	const want = `"fwupd" (process 7, which inhibits shutdown: "updating the BIOS")`
	if got := describeShutdownInhibitor(all); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
