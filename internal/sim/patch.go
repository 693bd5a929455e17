package sim

import (
	"cmp"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
)

// Patch carries out a patch instruction like the real package driver. d may be nil, and image is the
// name of the node's image or "".
func (p *Packages) Patch(i api.PatchInstruction, d *resource.Declaration, image string) api.PatchResult {
	if p.patch.ID != i.Rollout {
		p.patch = p.selectUpdates(i, cmp.Or(d, new(resource.Declaration)), image)
	}
	result := p.patch
	if result.Error != "" {
		return result
	}
	for _, u := range p.Updates {
		switch version := result.Versions[u.Name]; {
		case version == "", u.Blocked != "":
		case i.Stage != api.PatchInstall:
			result.NeedsTurn = true
		default:
			if err := p.Update(u.Name, cmp.Or(i.Versions[u.Name], version)); err != nil {
				return api.PatchResult{Error: err.Error()}
			}
		}
	}
	if p.needsReboot {
		result.NeedsTurn, result.Reboot = result.NeedsTurn || !i.NoReboot, simulatedRebootReason
	}
	return result
}

// selectUpdates returns the plan for an instruction, with its rollout as the ID.
func (p *Packages) selectUpdates(i api.PatchInstruction, d *resource.Declaration, image string) api.PatchResult {
	plan := api.PatchResult{ID: i.Rollout, Sources: "simulated", Versions: map[string]string{}}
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
		return api.PatchResult{Error: err.Error()}
	}
	skipped = append(skipped, notes...)
	plan.Updates, plan.Skipped = len(plan.Versions), strings.Join(skipped, ", ")
	return plan
}
