package netboot

import (
	"encoding/binary"
	"net"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/internal/lab"
)

// answerLACP makes a tap a port of an LACP group (IEEE 802.1AX), until the test ends. It agrees
// with whatever the machine proposes, and leaves forwarding to the segment's bridge.
func answerLACP(t *testing.T, s *lab.Segment, tap string, port uint16) {
	t.Helper()
	const slowProtocols = 0x8809
	var socket *os.File
	err := s.RunInside(func() error {
		nic, err := net.InterfaceByName(tap)
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		socket = os.NewFile(uintptr(fd), tap)
		protocol := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, slowProtocols))
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: protocol, Ifindex: nic.Index})
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	system := must[net.HardwareAddr](t)(net.ParseMAC(switchMAC))
	go func() {
		for frame := make([]byte, 1600); ; {
			n, err := socket.Read(frame)
			if err != nil {
				return
			}
			if n < 124 || frame[14] != 1 { // not an LACPDU
				continue
			}
			// Each side is a priority, a system, a key, a port priority, a port and a state.
			actor, partner := frame[18:33], frame[38:53]
			copy(partner, actor)
			copy(actor[2:], system)
			binary.BigEndian.PutUint16(actor[8:], 1)
			binary.BigEndian.PutUint16(actor[12:], port)
			actor[14] = 0x3f // active, fast, aggregating, in sync, collecting and distributing
			copy(frame[6:], system)
			socket.Write(frame[:n])
		}
	}()
}

const switchMAC = "02:00:00:00:5e:01"
