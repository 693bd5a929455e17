package sim

import (
	"cmp"
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/turncheck"
)

// Patch carries out one stage of a patch rollout, as the real package driver does. Only the stage
// api.OrderInstall installs updates. d is the node's declaration or nil, and image is the name of the
// node's image or "".
func (p *Packages) Patch(i api.Order, d *resource.Declaration, image string) api.OrderResult {
	if p.rollout != i.Rollout { // the updates are selected once per rollout, and all its stages use that list
		p.rollout = i.Rollout
		p.patch = p.selectUpdates(i, cmp.Or(d, new(resource.Declaration)), image)
	}
	result := p.patch
	if result.Error != "" {
		return result
	}
	for _, u := range p.Updates {
		selected := result.Versions[u.Name]
		if selected == "" || u.Blocked != "" {
			continue
		}
		if i.Stage != api.OrderInstall {
			result.NeedsTurn = true // the node has something to install, so the rollout must drain it
			continue
		}
		if err := p.Update(u.Name, cmp.Or(i.Versions[u.Name], selected)); err != nil {
			return api.OrderResult{Error: err.Error()}
		}
	}
	if p.needsReboot {
		result.Reboot = simulatedRebootReason
		result.NeedsTurn = result.NeedsTurn || !i.NoReboot
	}
	return result
}

// selectUpdates decides which updates an order installs and which it skips.
func (p *Packages) selectUpdates(i api.Order, d *resource.Declaration, image string) api.OrderResult {
	plan := api.OrderResult{Sources: "simulated", Versions: map[string]string{}}
	skipped := i.Missing(p.PackageList)
	if image != "" && len(i.Packages) == 0 {
		skipped = append(skipped, "the kernel (it comes from image "+image+"; rebuild that, and add --image)")
	}
	var blocked []api.PackageUpdate
	for _, u := range i.Select(p.PackageList) {
		if declared := d.Find(resource.NewRef(resource.KindPackage, u.Name)); declared != nil && declared.Package.IsPinned() {
			skipped = append(skipped, u.Name+" (declared at "+declared.Package.Version+")")
		} else if u.Blocked != "" {
			blocked = append(blocked, u)
		} else {
			plan.Versions[u.Name] = u.Version
		}
	}
	notes, err := display.BlockedUpdates("apt", blocked)
	if err != nil {
		return api.OrderResult{Error: err.Error()}
	}
	skipped = append(skipped, notes...)
	plan.Updates = len(plan.Versions)
	plan.Skipped = strings.Join(skipped, ", ")
	return plan
}

// CheckBoot implements orderjob.System. A simulated node has no boot loader, fstab or unit files to check.
func (l *Session) CheckBoot(context.Context, api.Order, *turncheck.Check) {}

// RemoveOldRoots implements orderjob.System. A simulated node keeps no old roots.
func (l *Session) RemoveOldRoots(api.Order) error { return nil }
