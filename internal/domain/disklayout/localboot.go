package disklayout

import (
	"slices"

	"muster.internal/api"
)

// minBootDiskSize leaves room for two root file systems behind the EFI partition.
const minBootDiskSize = 4_000_000_000

// AddLocalBoot gives each disk of the plan an EFI partition, or adds a warning that says why
// it cannot. The machine must have announced that it supports them.
func AddLocalBoot(p *api.SetupPlan) {
	const prefix = "the node will not boot while the booter is down: "
	members := p.Members()
	switch {
	case p.Pool != api.Btrfs:
		p.Warnings = append(p.Warnings, prefix+"only btrfs pools get EFI partitions")
	case slices.ContainsFunc(members, func(d api.Disk) bool { return d.Size < minBootDiskSize }):
		p.Warnings = append(p.Warnings, prefix+"EFI partitions need disks of at least 4 GB")
	default:
		var sum, largest int64
		for _, d := range members {
			sum, largest = sum+d.Size-api.EFIPartitionSize, max(largest, d.Size-api.EFIPartitionSize)
		}
		if p.LocalBoot, p.Capacity = true, sum; len(members) > 1 {
			p.Capacity = min(sum/2, sum-largest)
		}
	}
}
