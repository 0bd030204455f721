"""Hash passwords with the library that login uses."""

import ctypes


def crypt(password: str, setting: str) -> str:
    function = ctypes.CDLL("libcrypt.so.1").crypt
    function.restype = ctypes.c_char_p
    return function(password.encode(), setting.encode()).decode()
