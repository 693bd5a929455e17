package burnin

import (
	"slices"

	"muster.internal/api"
)

const (
	// minPeers is the number of other machines that a comparison needs.
	minPeers = 4
	// slowPercent is the percentage of the other machines' median speed below which a part counts as
	// slow. Healthy disks of one model stay above it, although a hard disk is slower on its inner tracks.
	slowPercent = 70
)

// A kind identifies the parts whose speeds can be compared with each other.
type kind struct {
	memory bool
	name   string
	size   int64 // only for disks; a RAID controller reports the same model for different volumes
}

func kindOf(c api.BurnInCheck) kind {
	if c.Part == api.BurnInMemory {
		return kind{memory: true, name: c.Kind}
	}
	return kind{name: c.Kind, size: c.Size}
}

func isMeasured(c api.BurnInCheck) bool { return c.State == api.BurnInPassed && c.Speed > 0 }

// Compare compares the speeds in the burn-ins of machines of one model. It sets PeerSpeed and Slow in
// each check that has enough peers, and returns the burn-ins that it changed.
//
// These fields are set once, as soon as enough other machines have finished, and never revised.
// Anyone on the boot network can invent machines, so an approved machine is compared only with other
// approved machines.
func Compare(runs []*api.BurnIn, approved map[*api.BurnIn]bool) (changed []*api.BurnIn) {
	// Each machine contributes one speed for each kind of part, however many such parts it reports.
	votes := map[kind]map[*api.BurnIn]int64{}
	for _, b := range runs {
		speeds := map[kind][]int64{}
		for _, c := range b.Checks {
			if isMeasured(c) {
				speeds[kindOf(c)] = append(speeds[kindOf(c)], c.Speed)
			}
		}
		for k, own := range speeds {
			if votes[k] == nil {
				votes[k] = map[*api.BurnIn]int64{}
			}
			votes[k][b] = median(own)
		}
	}

	// Judge each check against the speeds of the other machines.
	for _, b := range runs {
		compared := false
		for i := range b.Checks {
			c := &b.Checks[i]
			if !isMeasured(*c) || c.PeerSpeed != 0 {
				continue
			}
			var peers []int64
			for voter, speed := range votes[kindOf(*c)] {
				if voter != b && (approved[voter] || !approved[b]) {
					peers = append(peers, speed)
				}
			}
			if len(peers) >= minPeers {
				compared = true
				c.PeerSpeed = median(peers)
				c.Slow = c.Speed*100 < c.PeerSpeed*slowPercent
			}
		}
		if compared {
			changed = append(changed, b)
		}
	}
	return changed
}

// median returns the median of speeds, which must not be empty. It sorts speeds in place.
func median(speeds []int64) int64 {
	slices.Sort(speeds)
	return (speeds[(len(speeds)-1)/2] + speeds[len(speeds)/2]) / 2
}
