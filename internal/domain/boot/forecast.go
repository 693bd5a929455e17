package boot

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// An Obstacle is what would keep a node from booting.
type Obstacle int

const (
	NoObstacle      Obstacle = iota
	RecordNotServed          // the boot records of the node's NICs would not get it its image
	BooterFault              // no booter is serving, or one failed to download the image
	ImageNotStaged           // a booter has yet to download the image
)

// An Outlook says whether a node would come back from a reboot.
type Outlook struct {
	api.BootOutlook
	Obstacle Obstacle
}

func newOutlook(boots api.Certainty, o Obstacle, reason string) Outlook {
	return Outlook{api.BootOutlook{Boots: boots, Reason: reason}, o}
}

// A Forecast predicts whether nodes would boot, from the boot policy, the images and the booters.
type Forecast struct {
	policy  *Policy
	booters []api.BooterStatus
	env     Env // describes a booter that has every loader and every stored image
}

// NewForecast returns the forecast for the booters that are serving now.
func NewForecast(policy api.BootPolicy, images []api.Image, serving []api.BooterStatus, now time.Time) *Forecast {
	stored := map[string]*api.Image{}
	for i := range images {
		stored[images[i].Digest] = &images[i]
	}
	return &Forecast{NewPolicy(&policy), serving, Env{
		Now:       now,
		Proxy:     len(serving) == 0 || slices.ContainsFunc(serving, func(b api.BooterStatus) bool { return b.Proxy }),
		Staged:    func(digest string) *api.Image { return stored[digest] },
		HasLoader: func(string) bool { return true },
	}}
}

// Outlook returns whether node n would come back from a reboot into the given image. A zero image means
// that the node keeps its image. bootRecords holds the boot records of the node's machine. The argument
// local describes the node's EFI partitions, and may be nil.
func (f *Forecast) Outlook(n *api.Node, bootRecords []api.BootRecord, local *api.LocalBoot, image api.ImageRef) Outlook {
	switch {
	case n.Link == nil:
		return newOutlook(api.CertaintyUnknown, NoObstacle, "its agent has never reported what it boots")
	case n.Link.Image.Digest == "":
		return newOutlook(api.CertaintyUnknown, NoObstacle, "it runs an installed system, which checks itself before a rollout drains it")
	}
	o := f.fromNetwork(n, bootRecords, image)
	switch {
	case o.Obstacle == NoObstacle:
	case !local.CanBoot():
		o.Reason = "it boots only from the network, and " + o.Reason
	case image.Name != "" && image.Name != local.Image.Name:
		o.Reason = "it must fetch image " + image.Name + " from the network, and " + o.Reason
	case local.Problem != "": // the firmware may lack a boot entry for the disks
		return newOutlook(api.CertaintyUnknown, NoObstacle, "it would have to boot from its disks, which have a problem: "+local.Problem)
	default:
		return newOutlook(api.CertaintyYes, NoObstacle, "image "+local.Image.Name+" from its disks")
	}
	return o
}

// fromNetwork predicts a network boot of node n. It calls Decide, as a booter would, for each of the
// node's NICs until one would be served.
func (f *Forecast) fromNetwork(n *api.Node, records []api.BootRecord, image api.ImageRef) Outlook {
	reason := "no boot record belongs to it; see muster boot explain " + n.ServerUUID
	for _, r := range records {
		mac, err := dhcp.ParseMAC(r.MAC)
		if err != nil {
			continue
		}
		if r.ServerUUID != n.ServerUUID {
			continue
		}
		if image.Digest != "" {
			r.AssignedImage = &image
		}
		switch d := Decide(Request{Via: HTTP, MAC: mac, Want: Script}, NewMachine(&r), f.policy, f.env); {
		case d.Reason == NotStaged:
			reason = "its image " + d.Named.Name + " is no longer stored; assign another with muster boot set " + r.MAC + " --image NAME"
		case !d.Serve:
			reason = "its NIC " + r.MAC + " " + reasons[d.Reason].message(&d)
		case d.Mode == Enroll:
			reason = "its NIC " + r.MAC + " would get the enrollment image; see muster boot explain " + r.MAC
		default:
			return f.fromBooters(&d, r.Network)
		}
	}
	return newOutlook(api.CertaintyNo, RecordNotServed, reason)
}

// fromBooters checks that the booters of a network can serve the image that d names. Each needs the
// image, because any of them may answer the machine.
func (f *Forecast) fromBooters(d *Decision, network string) Outlook {
	booters := slices.DeleteFunc(slices.Clone(f.booters), func(b api.BooterStatus) bool { return api.IsElsewhere(b.Networks, network) })
	if len(booters) == 0 {
		return newOutlook(api.CertaintyNo, BooterFault, "no booter is serving; start one, and check it with muster boot booter ls")
	}
	for _, b := range booters {
		if d.VLAN != 0 && b.Capability < api.VLANCapability {
			return newOutlook(api.CertaintyNo, BooterFault, "booter "+b.Booter+" is too old to use "+DescribeVLAN(d.VLAN)+"; upgrade it")
		}
		if slices.Contains(b.Staged, d.Named.Digest) {
			continue
		}
		if cause, failed := b.StagingErrors[d.Named.Digest]; failed {
			return newOutlook(api.CertaintyNo, BooterFault, "booter "+b.Booter+" cannot serve it: "+cause+"; see muster boot booter ls")
		}
		return newOutlook(api.CertaintyUnknown, ImageNotStaged, "booter "+b.Booter+" has not downloaded image "+d.Named.Name+" yet; see muster boot booter ls")
	}
	if d.Mode != Node {
		return newOutlook(api.CertaintyUnknown, NoObstacle, "its next boot is in "+d.Mode.String()+" mode, which does not start its workloads")
	}
	return newOutlook(api.CertaintyYes, NoObstacle, "image "+d.Named.Name+" from the network")
}
