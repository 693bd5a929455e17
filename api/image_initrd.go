package api

import (
	"cmp"
	"fmt"
	"slices"
)

// InitrdOnly reports whether i is a Linux image without a root file system. A node that
// boots such an image stays in its initrd, where the agent neither polls the control
// plane nor applies declarations.
func (i Image) InitrdOnly() bool {
	hasRoot := func(v ImageVariant) bool {
		return slices.ContainsFunc(v.Files, func(f ImageFile) bool { return f.Role == "rootfs" })
	}
	return i.Kind == LinuxImage && len(i.Variants) > 0 && !slices.ContainsFunc(i.Variants, hasRoot)
}

// RunsAgent reports whether a node that boots i from the network can apply declarations.
func (i Image) RunsAgent() bool { return i.Kind == LinuxImage && !i.InitrdOnly() }

// ImageProblem explains why the node's image keeps it from applying declarations and running
// commands, and how to fix that. It returns "" unless the image lacks a root file system. It also
// returns "" while the agent is connected, because an image that is assigned to a running node
// takes effect only at the next boot.
func (d NodeDetail) ImageProblem() string {
	isConnected := d.Link != nil && d.Link.Linked
	if d.InitrdOnlyImage == "" || isConnected {
		return ""
	}
	return fmt.Sprintf(`its image %s has no root file system, so the node cannot apply declarations or run commands; `+
		`build an image without --initrd-only, assign it with "muster boot set %s --image NAME", and power-cycle the machine`,
		d.InitrdOnlyImage, cmp.Or(d.Serial, d.ServerUUID))
}
