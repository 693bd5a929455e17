package cloud

import (
	"cmp"
	"compress/flate"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/klauspost/compress/zstd"
	"github.com/lima-vm/go-qcow2reader/image/qcow2"
	qcow2log "github.com/lima-vm/go-qcow2reader/log"

	"muster.internal/internal/image"
)

const qcow2Magic = "QFI\xfb"

// Bits of a qcow2 header's field incompatible_features. An image with either bit is not imported.
const (
	qcow2Corrupt      = 1 << 1
	qcow2ExternalData = 1 << 2
)

// checkQcow2Header refuses a qcow2 file that is unsafe or unsupported, given its first sector and its
// size. Call it before the qcow2 library opens the file. The library would open the backing file that
// the header names, which can be any file on this computer, and would allocate as much memory as the
// header asks for.
func checkQcow2Header(head []byte, size int64) error {
	be32, be64 := binary.BigEndian.Uint32, binary.BigEndian.Uint64
	version := be32(head[4:])
	backingFileOffset := be64(head[8:])
	clusterBits := be32(head[20:])
	diskSize := be64(head[24:])
	encryption := be32(head[32:])
	l1Entries, l1Offset := be32(head[36:]), be64(head[40:])
	snapshots := be32(head[60:])
	var features uint64
	if version >= 3 {
		features = be64(head[72:])
	}
	const flatten = "; if you trust it, make a self-contained copy with qemu-img convert -O qcow2"
	switch {
	case version != 2 && version != 3:
		return fmt.Errorf("qcow version %d is not supported; convert it with qemu-img convert -O qcow2", version)
	case backingFileOffset != 0:
		return errors.New("it has a backing file" + flatten)
	case features&qcow2ExternalData != 0:
		return errors.New("it has an external data file" + flatten)
	case encryption != 0:
		return errors.New("it is encrypted; decrypt it with qemu-img convert")
	case features&qcow2Corrupt != 0:
		return errors.New("it is marked as corrupt; download it again")
	case clusterBits < 9, clusterBits > 21, l1Entries > 4<<20, snapshots > 1<<16, diskSize > image.MaxDiskSize:
		return errors.New("its qcow2 header is damaged; download it again")
	case l1Offset > uint64(size) || l1Offset+8*uint64(l1Entries) > uint64(size): // the L1 table must be within the file
		return qcow2ReadError(io.ErrUnexpectedEOF)
	}
	return nil
}

func qcow2ReadError(err error) error {
	return fmt.Errorf("the qcow2 file is truncated or damaged (%v); download it again", err)
}

var configureQcow2 = sync.OnceFunc(func() {
	qcow2log.SetWarnFunc(nil) // the library's warnings are not needed: it also returns an error for anything fatal
	qcow2.SetDecompressor(qcow2.CompressionTypeZlib, func(r io.Reader) (io.ReadCloser, error) {
		return fullReader{flate.NewReader(r)}, nil
	})
	qcow2.SetDecompressor(qcow2.CompressionTypeZstd, func(r io.Reader) (io.ReadCloser, error) {
		z, err := zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(8<<20))
		if err != nil {
			return nil, err
		}
		return fullReader{z.IOReadCloser()}, nil
	})
})

// A fullReader fills the buffer or fails. It is needed because the qcow2 library calls Read only
// once for each compressed cluster, and treats an io.EOF that accompanies the last bytes as a failure.
type fullReader struct{ io.ReadCloser }

func (r fullReader) Read(p []byte) (int, error) { return io.ReadFull(r.ReadCloser, p) }

// openQcow2 returns the disk in a qcow2 file whose first sector is head.
func openQcow2(file io.ReaderAt, size int64, head []byte) (*io.SectionReader, error) {
	if err := checkQcow2Header(head, size); err != nil {
		return nil, err
	}
	configureQcow2()
	q, err := qcow2.Open(file, nil)
	if err != nil {
		return nil, qcow2ReadError(err)
	}
	if err := q.Readable(); err != nil {
		return nil, qcow2ReadError(err)
	}
	return io.NewSectionReader(qcow2Disk{q}, 0, q.Size()), nil
}

// A qcow2Disk turns a short read into an error. Otherwise the end of a truncated qcow2 file would look like
// the end of the disk.
type qcow2Disk struct{ image *qcow2.Qcow2 }

func (d qcow2Disk) ReadAt(p []byte, offset int64) (int, error) {
	n, err := d.image.ReadAt(p, offset)
	if err != nil && err != io.EOF {
		return 0, qcow2ReadError(err)
	}
	if n < len(p) {
		return 0, qcow2ReadError(cmp.Or(err, io.ErrUnexpectedEOF))
	}
	return n, nil
}
