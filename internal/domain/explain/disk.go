package explain

import (
	"strings"

	"muster.internal/api"
)

// DiskContents lists a disk's contents and, for each pool that muster created,
// names the machine that owns it. The machine with the given UUID is called "this machine".
func DiskContents(cs []api.Content, serverUUID string) string {
	parts := make([]string, len(cs))
	for i, c := range cs {
		s := c.Kind
		if c.Name != "" {
			s += " " + c.Name
		}
		switch {
		case c.Stamp != "" && c.Stamp == serverUUID:
			s += " of this machine"
		case c.Stamp != "":
			s += " of machine " + c.Stamp
		case c.GUID != "" && c.Kind == "zpool":
			s += " (" + c.GUID + ", no stamp)"
		}
		parts[i] = s
	}
	return strings.Join(parts, ", ")
}

// Misplaced returns a sentence that says where a missing disk has been found. homeNode names the node
// that the disk belongs to.
func Misplaced(at api.DiskLocation, homeNode string) string {
	where := "machine " + at.ServerUUID
	if at.NodeID != "" {
		where = "node " + api.NodeTitle(at.NodeID, at.Hostname, "")
	}
	if at.Slot != "" {
		where += ", slot " + at.Slot
	}
	return "it is missing from " + homeNode + " and is now in " + where + "; put it back"
}
