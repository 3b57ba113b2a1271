// Frames of the plain protocol, and the part of protobuf that they need. edge/api/proto/edge.proto has the numbers of
// the fields.

package cinnabar

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
)

const (
	preface          = "CNB\x01"
	responseBytesMax = 1 << 20

	callSign         = 2
	callCertificates = 3
	callWatch        = 5

	outcomeRejection    = 2
	outcomeSignature    = 3
	outcomeCertificates = 4
	outcomeChanged      = 6
)

var errMalformed = errors.New("the edge node sent a malformed response")

// A Rejection is the edge node's reason for refusing a request.
type Rejection struct {
	// Code has the name that the node's metrics use, such as "no_holder" or "overloaded".
	Code string
	// Message is for people.
	Message string
}

func (r *Rejection) Error() string { return r.Code + ": " + r.Message }

var codes = map[uint64]string{
	1: "not_permitted", 2: "no_holder", 3: "unknown_certificate", 4: "deadline", 5: "bad_scheme",
	6: "overloaded", 7: "stale", 8: "malformed", 9: "internal", 45: "key_server",
}

func frame(id, call uint64, request []byte) []byte {
	b := appendBytes(appendNumber(make([]byte, 4, len(request)+24), 1, id), call, request)
	binary.BigEndian.PutUint32(b, uint32(len(b)-4))
	return b
}

func appendNumber(b []byte, tag, value uint64) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, tag<<3), value)
}

func appendBytes[T string | []byte](b []byte, tag uint64, value T) []byte {
	return append(binary.AppendUvarint(binary.AppendUvarint(b, tag<<3|2), uint64(len(value))), value...)
}

type response struct {
	id, outcome uint64
	body        message
	rejection   *Rejection
}

func readResponse(reader io.Reader) (r response, err error) {
	var length uint32
	if err := binary.Read(reader, binary.BigEndian, &length); err != nil {
		return r, err
	} else if length > responseBytesMax {
		return r, errMalformed
	}
	b := make([]byte, length)
	if _, err := io.ReadFull(reader, b); err != nil {
		return r, err
	}
	m, err := parse(b)
	if err != nil {
		return r, err
	}
	r.id = m.number(1)
	for _, f := range m {
		if f.tag >= outcomeRejection && f.tag <= outcomeChanged {
			r.outcome = f.tag
		}
	}
	if r.body, err = parse(m.bytes(r.outcome)); r.outcome == outcomeRejection {
		code, ok := codes[r.body.number(1)]
		if !ok {
			code = fmt.Sprint("code ", r.body.number(1))
		}
		r.rejection = &Rejection{code, string(r.body.bytes(2))}
	}
	return r, err
}

// A message is the fields of a protobuf message, in their order.
type message []field

type field struct {
	tag, number uint64
	bytes       []byte
}

func parse(b []byte) (m message, err error) {
	for len(b) > 0 {
		key, n := binary.Uvarint(b)
		if n <= 0 {
			return nil, errMalformed
		}
		b = b[n:]
		f, size := field{tag: key >> 3}, uint64(0)
		switch key & 7 {
		case 0:
			f.number, n = binary.Uvarint(b)
		case 2:
			size, n = binary.Uvarint(b)
		case 1:
			n = 8
		case 5:
			n = 4
		default:
			n = 0
		}
		if n <= 0 || n > len(b) || size > uint64(len(b)-n) {
			return nil, errMalformed
		}
		f.bytes, b = b[n:][:size:size], b[n:][size:]
		m = append(m, f)
	}
	return m, nil
}

// last returns the field that counts if a message repeats it; a missing field is zero.
func (m message) last(tag uint64) (found field) {
	for _, f := range m {
		if f.tag == tag {
			found = f
		}
	}
	return found
}

func (m message) number(tag uint64) uint64 { return m.last(tag).number }

func (m message) bytes(tag uint64) []byte { return m.last(tag).bytes }

func (m message) repeated(tag uint64) (all [][]byte) {
	for _, f := range m {
		if f.tag == tag {
			all = append(all, f.bytes)
		}
	}
	return all
}
