package lldp

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

const (
	header  = "\x01\x80\xc2\x00\x00\x0e\x02\x00\x00\x00\x00\x01\x88\xcc"
	chassis = "\x02\x07\x04\x00\x1c\x73\x00\x00\x99"
	port    = "\x04\x0b\x05Ethernet12"
	ttl     = "\x06\x02\x00\x78"
)

var frames = []struct {
	name, frame string
	want        api.Neighbor // zero for an invalid frame
}{
	{"switch", header + chassis + port + ttl + "\x08\x04web1\x0a\x04tor1\xfe\x06\x00\x80\xc2\x01\x00\x0a\x00\x00\xff\xff", api.Neighbor{Chassis: "00:1c:73:00:00:99", Name: "tor1", Port: "Ethernet12", PortDescription: "web1"}},
	{"addresses", header + "\x02\x06\x05\x01\xc0\x00\x02\x01\x04\x07\x03\x02\x00\x00\x00\x00\x01" + ttl, api.Neighbor{Chassis: "192.0.2.1", Port: "02:00:00:00:00:01"}},
	{"control characters", header + chassis + "\x04\x03\x07\x1b\xff" + ttl + "\x0a\x08a\x1b[2J\n\xffb", api.Neighbor{Chassis: "00:1c:73:00:00:99", Name: "a [2J b", Port: "1bff"}},
	{"long name", header + chassis + port + ttl + "\x0b\xff" + strings.Repeat("x", 511), api.Neighbor{Chassis: "00:1c:73:00:00:99", Name: strings.Repeat("x", maxText), Port: "Ethernet12"}},
	{name: "forwardable destination", frame: "\xff" + header[1:] + chassis + port + ttl},
	{name: "truncated", frame: header + chassis + port + ttl + "\x0a\x04to"},
	{name: "no TTL", frame: header + chassis + port},
	{name: "out of order", frame: header + port + chassis + ttl},
	{name: "second chassis", frame: header + chassis + port + ttl + chassis},
	{name: "empty ID", frame: header + "\x02\x01\x04" + port + ttl},
}

func TestParse(t *testing.T) {
	for _, c := range frames {
		got, ttl, err := Parse([]byte(c.frame))
		if valid := c.want != (api.Neighbor{}); got != c.want || valid != (err == nil) || valid && ttl != 2*time.Minute {
			t.Errorf("%s: got %+v, %v, %v; want %+v", c.name, got, ttl, err, c.want)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, c := range frames {
		f.Add([]byte(c.frame))
	}
	f.Fuzz(func(t *testing.T, frame []byte) {
		n, _, _ := Parse(frame)
		for _, text := range []string{n.Chassis, n.Name, n.Port, n.PortDescription} {
			if len(text) > maxText || strings.ContainsFunc(text, isUnprintable) {
				t.Errorf("got %q", text)
			}
		}
	})
}
