"""Makes `python -m ostraka` equivalent to `ostraka`."""

from ostraka._cli import main

if __name__ == "__main__":
    main()
