package dev

import (
	"context"
	"os"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/turncheck"
)

// mirrorDownFile names a file in the state directory. While the file exists, the package mirror is
// unreachable, so the preparation of a patch fails.
const mirrorDownFile = "mirror-down"

// missingDiskFile names a file in the state directory. While it exists, every node's /etc/fstab requires a disk
// that is missing. If the file holds the name of an api.OrderStage, only that stage finds the disk missing.
const missingDiskFile = "missing-disk"

// CheckBoot implements orderjob.System.
func (l *linkedNode) CheckBoot(_ context.Context, o api.Order, c *turncheck.Check) {
	stage, err := os.ReadFile(l.m.missingDisk)
	findings := ""
	if err == nil && (len(stage) == 0 || string(stage) == string(o.Stage)) {
		findings = "   [E] unreachable on boot required source: LABEL=data\n"
	}
	c.FileSystems("LABEL=data /srv ext4 defaults\n", findings, false)
}

// patch implements orderjob.Func with the node's simulated packages. An installation takes Delays.Packages,
// and ends with an apply of d, as on a real node.
func (l *linkedNode) patch(i api.Order, d *resource.Declaration) api.OrderResult {
	if _, err := os.Stat(l.m.mirrorDown); err == nil && i.Stage == api.OrderPrepare {
		return api.OrderResult{Error: "refreshing the package lists: the mirror is down; delete " + l.m.mirrorDown}
	}
	if i.Stage != api.OrderInstall {
		return l.runPackageManager(i, d)
	}
	if err := l.orders.Permit(); err != nil {
		return api.OrderResult{Error: err.Error()}
	}
	_ = l.m.wire.Sleep(l.ctx, l.m.delays.Packages) // runPackageManager checks whether the boot has ended
	result := l.runPackageManager(i, d)
	if d == nil || result.Error != "" {
		l.m.waker.Wake() // report the packages as they are now
		return result
	}
	if _, err := l.orders.AwaitApply(); err != nil {
		return api.OrderResult{Error: "its updates are installed, but its declaration could not be applied: " + err.Error()}
	}
	return result
}

func (l *linkedNode) requestApply() {
	l.hasPatched.Store(true)
	l.m.waker.Wake()
}

// runPackageManager carries out i at once, unless this boot has ended. Nothing waits for a orderjob.Runner
// to stop, so it could otherwise change the packages of the next boot.
func (l *linkedNode) runPackageManager(i api.Order, d *resource.Declaration) api.OrderResult {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if err := l.ctx.Err(); err != nil {
		return api.OrderResult{Error: err.Error()}
	}
	return l.node.Packages.Patch(i, d, api.ParseImageRef(l.node.Image).Name)
}
