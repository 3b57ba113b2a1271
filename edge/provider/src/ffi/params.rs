//! `OSSL_PARAM`: lists that OpenSSL passes to us, and lists that we pass to it. Source: OSSL_PARAM(3).

use std::borrow::Cow;
use std::ffi::{CStr, c_char, c_int, c_uint};
use std::marker::PhantomData;
use std::{ptr, slice};

use super::library::{Opaque, library};

pub const INTEGER: c_uint = 1;
pub const UNSIGNED: c_uint = 2;
pub const TEXT: c_uint = 4;
pub const OCTETS: c_uint = 5;
const TEXT_POINTER: c_uint = 6;

/// An `OSSL_PARAM` that borrows its value.
#[repr(C)]
pub struct Param<'a> {
    key: *const c_char,
    data_type: c_uint,
    data: *mut u8,
    data_size: usize,
    return_size: usize,
    value: PhantomData<&'a [u8]>,
}

impl<'a> Param<'a> {
    pub const END: Self = Self { key: ptr::null(), return_size: 0, ..Self::described(c"", 0) };

    /// An entry without a value, for the lists of supported parameters.
    pub const fn described(key: &'static CStr, data_type: c_uint) -> Self {
        let (key, data) = (key.as_ptr(), ptr::null_mut());
        Self { key, data_type, data, data_size: 0, return_size: usize::MAX, value: PhantomData }
    }

    /// A value that OpenSSL only reads. Numbers have the machine's byte order.
    pub const fn bytes(key: &'static CStr, data_type: c_uint, value: &'a [u8]) -> Self {
        Self { data: value.as_ptr().cast_mut(), data_size: value.len(), ..Self::described(key, data_type) }
    }

    pub const fn text(key: &'static CStr, value: &'a CStr) -> Self {
        Self { data: value.as_ptr().cast_mut().cast(), data_size: value.count_bytes(), ..Self::described(key, TEXT) }
    }

    pub const fn integer(key: &'static CStr, value: &'a c_int) -> Self {
        let data = ptr::from_ref(value).cast_mut().cast();
        Self { data, data_size: size_of::<c_int>(), ..Self::described(key, INTEGER) }
    }

    /// A request for the address of a string.
    pub const fn text_pointer(key: &'static CStr, address: &'a mut *const c_char) -> Self {
        Self { data: ptr::from_mut(address).cast(), ..Self::described(key, TEXT_POINTER) }
    }
}

/// An `OSSL_CALLBACK`.
pub type Callback = unsafe extern "C" fn(*const Param, Opaque) -> c_int;

/// A list from OpenSSL, or null. It exists only as an argument of a function that C calls, and is valid in that call.
///
/// The setters are for requests of values. They return false if the caller asks for the value in a form that does not
/// fit, and true if it does not ask.
#[repr(transparent)]
pub struct Params(Opaque);

impl Params {
    /// A text or an octet string.
    pub fn bytes(&self, key: &CStr) -> Option<&[u8]> {
        // SAFETY: an entry that was found is valid, and so are the `data_size` bytes of a string.
        unsafe {
            let param = self.find(key)?.cast::<Param>().read();
            let is_string = matches!(param.data_type, TEXT | OCTETS) && !param.data.is_null();
            is_string.then(|| slice::from_raw_parts(param.data, param.data_size))
        }
    }

    /// A setting that may be a text or a number, as a text.
    pub fn setting(&self, key: &CStr) -> Option<String> {
        let (param, mut number) = (self.find(key)?, 0);
        if let Some(text) = self.bytes(key) {
            return Some(String::from_utf8_lossy(text).into_owned());
        }
        // SAFETY: the entry is valid, and the function checks its type.
        let is_number = unsafe { (library().crypto.OSSL_PARAM_get_int)(param, &mut number) } == 1;
        Some(if is_number { number.to_string() } else { String::new() })
    }

    pub fn set_number(&mut self, key: &CStr, value: usize) -> bool {
        // SAFETY: the entry is valid, and the function checks its type and size.
        self.find(key).is_none_or(|param| unsafe { (library().crypto.OSSL_PARAM_set_size_t)(param, value) } == 1)
    }

    pub fn set_text(&mut self, key: &CStr, value: &'static CStr) -> bool {
        let crypto = &library().crypto;
        // SAFETY: the entry is valid, and the functions check its size. The string lives forever.
        self.find(key).is_none_or(|param| unsafe {
            let is_pointer = (*param.cast::<Param>()).data_type == TEXT_POINTER;
            let set = if is_pointer { crypto.OSSL_PARAM_set_utf8_ptr } else { crypto.OSSL_PARAM_set_utf8_string };
            set(param, value.as_ptr()) == 1
        })
    }

    pub fn set_octets(&mut self, key: &CStr, value: &[u8]) -> bool {
        let set = library().crypto.OSSL_PARAM_set_octet_string;
        // SAFETY: the entry is valid, and the function checks its type and size.
        self.find(key).is_none_or(|param| unsafe { set(param, value.as_ptr(), value.len()) } == 1)
    }

    /// Sets a big number from its big-endian bytes.
    pub fn set_unsigned(&mut self, key: &CStr, value: &[u8]) -> bool {
        // SAFETY: the entry is valid and writable, and has `data_size` bytes unless it only asks for the size.
        self.find(key).is_none_or(|param| unsafe {
            let param = &mut *param.cast::<Param>();
            param.return_size = value.len();
            let fits = param.data_type == UNSIGNED && param.data_size >= value.len();
            if fits && !param.data.is_null() {
                param.data.copy_from(native(value, param.data_size).as_ptr(), param.data_size);
                param.return_size = param.data_size;
            }
            fits || param.data.is_null()
        })
    }

    fn find(&self, key: &CStr) -> Option<Opaque> {
        // SAFETY: the list is valid or null, and the function accepts both.
        Some(unsafe { (library().crypto.OSSL_PARAM_locate)(self.0, key.as_ptr()) }).filter(|param| !param.is_null())
    }
}

/// A big-endian number in the machine's byte order, in `size` bytes, which must be enough.
pub fn native(number: &[u8], size: usize) -> Vec<u8> {
    let mut bytes = [&vec![0; size - number.len()], number].concat();
    if cfg!(target_endian = "little") {
        bytes.reverse();
    }
    bytes
}

/// `pointer` must be null, or lead to a C string that lives for `'a`.
pub unsafe fn text<'a>(pointer: *const c_char) -> Option<Cow<'a, str>> {
    // SAFETY: the caller promises it.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) }.to_string_lossy())
}
