package ondisk

import (
	"bytes"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const (
	luksMagic          = "LUKS\xba\xbe"
	luksVersionLowByte = 7
	// LUKSLabelStart and LUKSLabelEnd are the offsets of the label in a LUKS2 header.
	LUKSLabelStart, LUKSLabelEnd = 24, 72
)

// LUKSLabel returns the label of the LUKS volume on the disk to which muster has given this ID. The ID
// goes in the label rather than in the volume's UUID, because the file system inside already has the
// ID as its UUID.
func LUKSLabel(id string) string { return "muster:" + id }

// LUKSContent parses the start of a LUKS header. It sets Name to the label only for muster's own volumes.
func LUKSContent(b []byte) api.Content {
	if !bytes.HasPrefix(b, []byte(luksMagic)) {
		return api.Content{}
	}
	c := api.Content{Kind: "luks"}
	if len(b) >= LUKSLabelEnd && b[luksVersionLowByte] == 2 && bytes.HasPrefix(b[LUKSLabelStart:], []byte(LUKSLabel(""))) {
		c.Name = inventory.Printable(b[LUKSLabelStart:LUKSLabelEnd])
	}
	return c
}
