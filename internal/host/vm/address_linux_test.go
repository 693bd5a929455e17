package vm

import (
	"slices"
	"testing"
	"time"
)

func TestAddressesComeFromTheGuestsARP(t *testing.T) {
	h := NewHost(t.TempDir(), nil)
	const own, other = "\x52\x00\x00\x00\x00\x01", "\x52\x00\x00\x00\x00\x02"
	h.guest("a").mac = []byte(own)
	now := time.Now()
	request := func(mac, address string) { h.noteARP([]byte("\x00\x01\x08\x00\x06\x04\x00\x01"+mac+address), now) }
	for _, last := range "\x01\x02\x03\x04\x06" { // the last comes too soon
		request(own, "\x0a\x00\x00"+string(last))
	}
	now = now.Add(addressTurnover)
	request(own, "\x0a\x00\x00\x04")
	request(own, "\x00\x00\x00\x00")
	request(own, "\x0a")
	request(other, "\x0a\x00\x00\x09")
	request(own, "\x0a\x00\x00\x05")
	if got, want := h.Status("a", "p").Addresses, []string{"10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
