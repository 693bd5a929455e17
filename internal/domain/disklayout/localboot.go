package disklayout

import (
	"slices"

	"muster.internal/api"
)

// minBootDiskSize is the smallest disk, in bytes, that gets an EFI partition. It leaves room for two
// root file systems behind the EFI partition.
const minBootDiskSize = 4_000_000_000

// AddLocalBoot gives each disk of the plan an EFI partition and reduces the pool's capacity accordingly,
// or adds a warning that says why it cannot. The EFI partitions let the node boot while the booter is down.
// Call it only if the machine has reported that it can boot its image from disk.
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
			remaining := d.Size - api.EFIPartitionSize
			sum += remaining
			largest = max(largest, remaining)
		}
		p.LocalBoot = true
		p.Capacity = sum
		if len(members) > 1 { // a btrfs mirror stores each block on two different disks
			// Every block on the largest disk needs a copy on another one, which can be the tighter limit.
			p.Capacity = min(sum/2, sum-largest)
		}
	}
}
