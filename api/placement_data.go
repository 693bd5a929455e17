package api

// PlacementData identifies the data of one placement.
type PlacementData struct {
	Placement string `json:"placement_id"`
	Name      string `json:"name"`
	Module    string `json:"module"`
	Node      string `json:"node_id"`
	NodeName  string `json:"node_name"`
	Disk      string `json:"disk_id,omitempty"`
	// Ended means that the placement has ended, and has left the data behind.
	Ended bool `json:"ended,omitempty"`
	// Retained means that the placement ended because its module was removed, and that the data is
	// used again if the module is deployed again. See BlueprintPlacement.Retained.
	Retained bool `json:"retained,omitempty"`
	// Reported means that only the node's report after a restore of the database showed the data. Placement then
	// names no placement, and serves only to release the data. Module may begin with OwnImpactPrefix.
	Reported bool `json:"reported,omitempty"`
	// AnyDisk is set for reported data that may be on any of the node's disks.
	AnyDisk bool `json:"any_disk,omitempty"`
}

// MayBeOn reports whether the data may be on the disk with this ID, which is "" for a disk that is not adopted.
func (d PlacementData) MayBeOn(disk string) bool { return d.AnyDisk || disk != "" && d.Disk == disk }

// Title names the placement and its node.
func (d PlacementData) Title() string {
	return PlacementName(d.Name, d.Module, d.Node) + " on " + d.NodeName
}

// Summary says on which node an ended placement left its data, and whether the data is retained.
func (d PlacementData) Summary() string {
	name := PlacementName(d.Name, d.Module, d.Node)
	if d.Retained {
		return name + " left data on " + d.NodeName + ", to which it returns if module " + d.Module + " is deployed again"
	}
	if d.Reported {
		return d.Module + " left data on " + d.NodeName + " that the restored database did not know (" + d.Name + ")"
	}
	return name + " left abandoned data on " + d.NodeName
}

// ReleaseCommand returns the command, without the leading "muster", that gives up a placement's data.
func ReleaseCommand(placementID string) string { return "module release " + placementID }

// ListData returns the titles of the first five placements, and the number of the others, separated
// by commas.
func ListData(all []PlacementData) string {
	const maxNames = 5
	var names []string
	for _, d := range all[:min(len(all), maxNames)] {
		names = append(names, d.Title())
	}
	if len(all) > maxNames {
		names = append(names, Count(len(all)-maxNames, "other placement"))
	}
	return JoinList(names)
}

// A ReleaseDataRequest selects the data of a module to give up. At most one field may be set. An
// empty request selects all data that the module has left behind.
type ReleaseDataRequest struct {
	Placement string `json:"placement_id,omitempty"`
	Node      string `json:"node_id,omitempty"`
	Disk      string `json:"disk_id,omitempty"`
}

// ReleasedData lists the placements whose data a ReleaseDataRequest gave up.
type ReleasedData struct {
	Released []PlacementData `json:"released"`
}
