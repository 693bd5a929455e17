package burnin

import (
	"slices"

	"muster.internal/api"
)

const (
	// minPeers is the number of other machines that a comparison needs.
	minPeers = 4
	// A part is slow below slowPercent of its peers' median. Healthy disks of one model stay above that,
	// although a hard disk is slower on its inner tracks.
	slowPercent = 70
)

// A kind is what a part shares with its peers.
type kind struct {
	memory bool
	name   string
	size   int64 // of a disk, because all volumes of a RAID controller have one model
}

func kindOf(c api.BurnInCheck) kind {
	if c.Part == api.BurnInMemory {
		return kind{memory: true, name: c.Kind}
	}
	return kind{name: c.Kind, size: c.Size}
}

func isMeasured(c api.BurnInCheck) bool { return c.State == api.BurnInPassed && c.Speed > 0 }

// Compare compares the burn-ins of machines of one model with each other, and returns those that it changed.
// A check keeps its first verdict, so the first machines of a rack are judged as soon as enough others have
// finished. Each machine has one vote, however many disks it reports. Anyone on the boot network can invent
// machines, so only approved ones judge an approved one.
func Compare(runs []*api.BurnIn, approved map[*api.BurnIn]bool) (changed []*api.BurnIn) {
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
				c.PeerSpeed, compared = median(peers), true
				c.Slow = c.Speed*100 < c.PeerSpeed*slowPercent
			}
		}
		if compared {
			changed = append(changed, b)
		}
	}
	return changed
}

// median sorts speeds, which must not be empty.
func median(speeds []int64) int64 {
	slices.Sort(speeds)
	return (speeds[(len(speeds)-1)/2] + speeds[len(speeds)/2]) / 2
}
