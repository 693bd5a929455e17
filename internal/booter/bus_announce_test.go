package booter

import (
	"encoding/json"
	"testing"
)

// The booter leaves the judgment of odd values to the control plane.
func TestOddInventoryIsPassedOn(t *testing.T) {
	const uuid = "4c4c4544-0000-4000-8000-000000000077"
	body := []byte(`{"UUID":"` + uuid + `","Muster":7,"x":1e400,"Product":"a` + "\x00\xff" + `"}`)
	if _, err := parseSysinfo(uuid, body); err != nil {
		t.Errorf("sysinfo: %v", err)
	}
	c := &busConn{uuid: uuid, sysinfo: json.RawMessage("{}")}
	if c.handleSysinfo(body); !json.Valid(c.sysinfo) {
		t.Errorf("cannot forward %q", c.sysinfo)
	}
	s, err := parseSurvey(busReply{Status: "0", Stdout: `[{"path":"/dev/sda","size":1e400},{"path":"/dev/sdb","size":1}]`})
	if err != nil || len(s.Disks) != 2 || len(s.Warnings) != 1 || s.Warnings[0].Field != "disks[0].size" {
		t.Errorf("survey: %+v, %v", s, err)
	}
}
