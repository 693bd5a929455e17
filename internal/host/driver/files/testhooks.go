package files

import (
	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
)

// InterruptUpgradeForTest begins to replace the unpacked archive at a.Path with the given archive, and
// stops partway, as a crash would. lastStep is the index of the final step to run, from 0 to 3. The
// comment of archiveDir describes the steps.
func (p *Driver) InterruptUpgradeForTest(a *resource.Archive, lastStep int) error {
	d, err := p.openArchiveDir(a.Path, safepath.OpenParent)
	if err != nil {
		return err
	}
	defer d.close()
	steps := []func() error{
		func() error { return d.prepare(p.ctx, a, safepath.Permissions{Mode: 0o755}) },
		func() error { return d.exchange(true) },
		func() error { return d.moveAside(d.temp) },
		func() error { return d.removeUnpacked(d.old) },
	}
	for _, step := range steps[:lastStep+1] {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}
