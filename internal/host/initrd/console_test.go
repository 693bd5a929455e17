package initrd

import (
	"slices"
	"testing"
	"testing/fstest"

	"golang.org/x/sys/unix"
)

func TestConsoles(t *testing.T) {
	sys := fstest.MapFS{}
	for name, text := range map[string]string{
		"console/active": "tty0 ttyS0", "tty0/dev": "4:0", "tty1/dev": "4:1", "tty2/dev": "4:2", "hvc0/dev": "229:0", "hvc1/dev": "229:1",
		"ttyS0/type": "4", "ttyS1/type": "4", "ttyS2/type": "4", "ttyS3/type": "0",
	} {
		sys["class/tty/"+name] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	if got := SecondaryConsoles(sys); !slices.Equal(got, Consoles{{Name: "tty1"}}) {
		t.Errorf("secondary consoles: %v", got)
	}
	got := AllConsoles(sys, "console=tty0 console=ttyS0,9600 console=ttyS1,57600n8 console=ttyS3 console=hvc0 console=ttyUSB0 console=../mem\n")
	if want := (Consoles{{"tty1", 0}, {"ttyS0", 0}, {"hvc0", 0}, {"ttyS1", unix.B57600}, {"ttyS2", unix.B115200}}); !slices.Equal(got, want) {
		t.Errorf("all consoles: %v, want %v", got, want)
	}
	sys["class/tty/console/active"].Data = nil
	if got := AllConsoles(sys, ""); len(SecondaryConsoles(sys)) != 0 || len(got) != 4 || got[0].Name != "tty1" {
		t.Errorf("without kernel consoles: %v", got)
	}
}
